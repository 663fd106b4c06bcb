package vm

import (
	"context"
	"errors"
	"fmt"

	"vmctl/vm/qmp"
)

// A mirror job sends only writes to its target: it keeps the guest's flushes local, and drops its
// discards. The request log is a blklogwrites filter above the job that reports both to the agent,
// and completes them when the agent has replied.
//
//	top -> requests -> blklogwrites -> mirror (the job's filter) -> mirrored -> [activity log] -> low
//	                   `-> quorum -> blkdebug -> NBD client of the agent
//	                          `-> null-co
//
// blklogwrites also logs the data of each write, which the agent does not need. The agent therefore
// accepts one sector per request, and fails the header of a write, so that QEMU sends no more of it.
// blkdebug hides that size limit from the quorum, which would otherwise send each sector by itself.
// The quorum hides all failures of the log from the guest.

// RequestLogSize is the size of the NBD export of a request log. QEMU appends to it and never reads.
const RequestLogSize = 1 << 62

// maxBlockRequest is the longest request that QEMU's block layer passes on in one piece.
const maxBlockRequest = 1<<31 - 512

// RequestLogExport returns the name of the agent's NBD export that receives a disk's request log.
func RequestLogExport(disk string) string { return "requests/" + disk }

// errNoRequestLog means that the mirror jobs were started by a release without request logs.
var errNoRequestLog = errors.New("its mirror job does not report flushes")

func (d BlockDevice) requestLogNode() string { return fmt.Sprintf("requests%d", d.SlotNumber) }
func (d BlockDevice) mirroredNode() string   { return fmt.Sprintf("mirrored%d", d.SlotNumber) }

// mirrorSource returns the node that the disk's mirror job is attached to, which is also the parent
// of its activity log filter.
func (d BlockDevice) mirrorSource(graph map[string]blockNodeInfo) string {
	if graph[d.mirroredNode()].Name != "" {
		return d.mirroredNode()
	}
	return InitialBlockNodes(d.SlotNumber).Top
}

// newestKnownQEMU is the newest major version of QEMU whose blklogwrites is known not to accept FUA writes.
const newestKnownQEMU = 10

// requestLogOptions returns the options of a request log over the node file, whose entries go to target.
//
// With no-flush, blklogwrites flushes each of its children once instead of twice. From QEMU 10 that option
// also drops FUA, so a raw node above turns FUA into a flush, which it does as long as its child lacks FUA.
func (d BlockDevice) requestLogOptions(ctx context.Context, name string, file, target any) (qmpObject, error) {
	var version struct{ QEMU struct{ Major int } }
	if err := d.Monitor.Execute(ctx, "query-version", qmpObject{}, &version); err != nil {
		return nil, err
	}
	agent := qmpObject{"driver": "blkdebug", "max-transfer": maxBlockRequest, "image": target}
	if d.Preallocated { // it has no discards, so all entries can fail without a round trip; flushes still pass
		agent["inject-error"] = []qmpObject{{"event": "none", "iotype": "write", "immediately": true}}
	}
	return qmpObject{"driver": "raw", "node-name": name, "discard": "unmap", "file": qmpObject{
		"driver": "blklogwrites", "file": file, "discard": "unmap", "log-super-update-interval": int64(RequestLogSize),
		"cache": qmpObject{"no-flush": version.QEMU.Major <= newestKnownQEMU},
		"log": qmpObject{"driver": "quorum", "vote-threshold": 1, "read-pattern": "fifo", "children": []qmpObject{
			agent,
			{"driver": "null-co", "size": int64(RequestLogSize)},
		}},
	}}, nil
}

// canLogRequests reports whether the disk can have a request log. The builds of RHEL, Alma and Rocky
// lack its drivers, and a QEMU of vmctl 0.1.0 lacks the node below it.
func (d BlockDevice) canLogRequests(ctx context.Context, graph map[string]blockNodeInfo) (bool, error) {
	const probe = "requests-probe"
	if graph[InitialBlockNodes(d.SlotNumber).BelowFilter].Name == "" {
		return false, nil
	}
	if graph[probe].Name == "" { // otherwise an earlier agent died here
		nothing := qmpObject{"driver": "null-co", "size": int64(RequestLogSize)}
		options, err := d.requestLogOptions(ctx, probe, nothing, nothing)
		if err != nil {
			return false, err
		}
		err = d.execute(ctx, "blockdev-add", options)
		if refused := (*qmp.Error)(nil); errors.As(err, &refused) {
			return false, nil
		} else if err != nil {
			return false, err
		}
	}
	delete(graph, probe)
	return true, d.execute(ctx, "blockdev-del", qmpObject{"node-name": probe})
}

// startMirrorJob starts the disk's mirror job with the given arguments, below a request log if QEMU can have one.
func (d BlockDevice) startMirrorJob(ctx context.Context, job qmpObject, socket string) error {
	nodes := InitialBlockNodes(d.SlotNumber)
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	if can, err := d.canLogRequests(ctx, graph); err != nil {
		return err
	} else if !can {
		job["device"] = d.deviceNode(graph)
		return d.execute(ctx, "blockdev-mirror", job)
	}
	if err := d.removeActivityLogFilter(ctx, graph); err != nil {
		return err
	}
	// QEMU mirrors only a node without parent nodes, so the chain is built aside and inserted last.
	filter := fmt.Sprintf("mirror%d", d.SlotNumber)
	job["device"], job["filter-node-name"] = d.mirroredNode(), filter
	agent := qmpObject{
		"driver": "nbd", "export": RequestLogExport(d.Name), "reconnect-delay": MirrorReconnectSeconds, "server": qmpObject{"type": "unix", "path": socket},
	}
	log, err := d.requestLogOptions(ctx, d.requestLogNode(), filter, agent)
	if err != nil {
		return err
	}
	for _, step := range []struct {
		command string
		args    qmpObject
	}{
		{"blockdev-add", d.rawNode(d.mirroredNode(), nodes.BelowFilter)},
		{"blockdev-mirror", job},
		{"blockdev-add", log},
		{"blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode(nodes.Top, d.requestLogNode())}}},
	} {
		if err := d.execute(ctx, step.command, step.args); err != nil {
			return err
		}
	}
	return nil
}

// removeRequestLog removes the request log of a disk without a mirror job, or the part of it that an
// earlier agent left. The activity log filter goes with it.
func (d BlockDevice) removeRequestLog(ctx context.Context, graph map[string]blockNodeInfo) error {
	if graph[d.mirroredNode()].Name == "" {
		return nil
	}
	nodes := InitialBlockNodes(d.SlotNumber)
	if err := d.removeUnlock(ctx, graph); err != nil {
		return err
	}
	// One step for both nodes, because a filter that is in use lets nothing else write to its child.
	options := []qmpObject{d.rawNode(nodes.Top, nodes.BelowFilter), d.rawNode(d.mirroredNode(), nodes.BelowFilter)}
	if err := d.execute(ctx, "blockdev-reopen", qmpObject{"options": options}); err != nil {
		return err
	}
	if err := d.removeFilters(ctx, graph); err != nil {
		return err
	}
	for _, name := range []string{d.requestLogNode(), d.mirroredNode()} {
		if graph[name].Name == "" {
			continue
		}
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return err
		}
	}
	return nil
}
