package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// The activity log uses a copy-before-write filter. Before the first write to a cluster, the filter
// sends the old data to the agent, which discards the data and stores one bit. A discard through
// the snapshot-access node unlocks a range, whose writes then bypass the agent.
//
//	top -> intent (copy-before-write) -> low
//	       |  `-> log (NBD client of the agent)
//	unlock (snapshot-access, exported)
//
// A range cannot be locked again, so shrinking the hot set replaces the whole filter.

// ActivityLogReconnectSeconds is how long a write to a locked range waits for an unreachable agent.
// After that the filter lets all writes pass; the guard has removed the log by then.
const ActivityLogReconnectSeconds = 4

// ErrNoFilter means that the activity log filter can never be installed in this QEMU process.
var ErrNoFilter = errors.New("QEMU lacks the copy-before-write filter")

func (d BlockDevice) intentPrefix() string { return fmt.Sprintf("intent%d-", d.Number) }
func (d BlockDevice) logPrefix() string    { return fmt.Sprintf("log%d-", d.Number) }
func (d BlockDevice) unlockNode() string   { return fmt.Sprintf("unlock%d", d.Number) }

// InstallFilters gives every disk a new filter with all ranges locked, and returns the exports that
// unlock them. It waits for the writes that have passed the previous filters.
func (t *WriteTracker) InstallFilters(ctx context.Context) (exports []string, err error) {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return nil, err
	}
	suffix := rand.Text()[:8]
	inserted := false
	defer func() {
		for _, d := range t.Disks {
			if !inserted { // or each retry leaks two nodes; QEMU rejects missing or busy ones
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.intentPrefix() + suffix})
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.logPrefix() + suffix})
			}
		}
	}()
	var options []qmpObject
	for _, d := range t.Disks {
		if graph[InitialNodes(d.Number).Low].Name == "" {
			return nil, fmt.Errorf("%w: the guest was started by an earlier version of vmctl", ErrNoFilter)
		}
		if err := errors.Join(d.removeUnlock(ctx, graph), t.addFilter(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("add the activity log filter of disk %s: %w", d.Name, err)
		}
		options = append(options, d.rawNode(InitialNodes(d.Number).Top, d.intentPrefix()+suffix))
	}
	if err := t.Monitor.Execute(ctx, "blockdev-reopen", qmpObject{"options": options}, nil); err != nil {
		return nil, fmt.Errorf("insert the activity log filters: %w", err)
	}
	inserted = true
	for _, d := range t.Disks {
		if err := errors.Join(d.removeFilters(ctx, graph), t.addUnlock(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("replace the activity log filter of disk %s: %w", d.Name, err)
		}
		exports = append(exports, d.unlockNode())
	}
	return exports, nil
}

func (t *WriteTracker) addFilter(ctx context.Context, d BlockDevice, suffix string) error {
	err := d.execute(ctx, "blockdev-add", qmpObject{
		"driver": "nbd", "node-name": d.logPrefix() + suffix, "export": d.Name, "reconnect-delay": ActivityLogReconnectSeconds,
		"server": qmpObject{"type": "unix", "path": t.ActivityLogSocket}, "discard": "ignore",
	})
	if err != nil {
		return err
	}
	err = d.execute(ctx, "blockdev-add", d.withCommonOptions(qmpObject{
		"driver": "copy-before-write", "node-name": d.intentPrefix() + suffix, "file": InitialNodes(d.Number).Low,
		"target": d.logPrefix() + suffix, "on-cbw-error": "break-snapshot",
	}))
	return wrapUnsupported(err)
}

func (t *WriteTracker) addUnlock(ctx context.Context, d BlockDevice, suffix string) error {
	err := d.execute(ctx, "blockdev-add", qmpObject{"driver": "snapshot-access", "node-name": d.unlockNode(), "file": d.intentPrefix() + suffix, "discard": "unmap"})
	if err != nil {
		return wrapUnsupported(err)
	}
	if err := d.ensureNBDServer(ctx, t.NBDSocket); err != nil {
		return err
	}
	return d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": d.unlockNode(), "node-name": d.unlockNode(), "name": d.unlockNode(), "writable": true})
}

// wrapUnsupported wraps err in ErrNoFilter if QEMU was built without the driver or option, as on
// RHEL.
func wrapUnsupported(err error) error {
	if err != nil && slices.ContainsFunc([]string{"is not whitelisted", "does not accept value", "is unexpected"}, func(text string) bool { return strings.Contains(err.Error(), text) }) {
		return fmt.Errorf("%w: %w", ErrNoFilter, err)
	}
	return err
}

// RemoveFilters removes all activity log filters, including those left by an earlier agent.
func (t *WriteTracker) RemoveFilters(ctx context.Context) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		if len(nodesWithPrefix(graph, d.logPrefix())) == 0 {
			continue
		}
		nodes := InitialNodes(d.Number)
		err := d.removeUnlock(ctx, graph)
		if err == nil {
			err = d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode(nodes.Top, nodes.Low)}})
		}
		if err == nil {
			err = d.removeFilters(ctx, graph)
		}
		if err != nil {
			return fmt.Errorf("remove the activity log filter of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

func (d BlockDevice) removeUnlock(ctx context.Context, graph map[string]blockNodeInfo) error {
	if graph[d.unlockNode()].Name == "" {
		return nil
	}
	if _, err := d.removeExports(ctx, func(id, _ string) bool { return id == d.unlockNode() }); err != nil {
		return err
	}
	return d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.unlockNode()})
}

// removeFilters deletes the disk's filter nodes that are listed in graph. None of them may still be
// in use.
func (d BlockDevice) removeFilters(ctx context.Context, graph map[string]blockNodeInfo) error {
	for _, name := range slices.Concat(nodesWithPrefix(graph, d.intentPrefix()), nodesWithPrefix(graph, d.logPrefix())) {
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return err
		}
	}
	return nil
}

func nodesWithPrefix(graph map[string]blockNodeInfo, prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(graph)), func(name string) bool { return !strings.HasPrefix(name, prefix) })
}
