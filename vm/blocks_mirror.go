package vm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/vm/qmp"
)

// Mirror is the QEMU side of disk replication: one write-blocking mirror job a
// disk into somebody's socket, and a read-only export of each disk for the compare.
type Mirror struct {
	Monitor qmp.Executor
	Disks   []string // names, in the order of the command line
	Numbers []int    // of these disks
	Target  string   // unix socket of an NBD server that has an export for each disk
	Export  string   // QEMU's own NBD socket, with the same names
}

// ReconnectDelay is how many seconds QEMU holds mirror writes back for an agent
// that is away. It is longer than the longest lease: the guard freezes the guest before
// QEMU gives up and lets it write unreplicated. With IntentDelay a write waits 40 s at most.
const ReconnectDelay = 36

// cancelBound bounds the end of a mirror job; a job that hangs on its target is
// forced.
const cancelBound = 5 * time.Second

func (m *Mirror) run(ctx context.Context, command string, args object) error {
	if args == nil {
		args = object{}
	}
	return m.Monitor.Execute(ctx, command, args, nil)
}

func targetNode(i int) string { return fmt.Sprintf("t%d", i) }
func mirrorJob(i int) string  { return fmt.Sprintf("m%d", i) }
func diskExport(i int) string { return "ex-" + First(i).Base }

// Start makes everything anew: what an earlier agent left is taken down first.
// Target must be served already.
func (m *Mirror) Start(ctx context.Context) error {
	if err := m.Stop(ctx); err != nil {
		return err
	}
	server := object{"addr": object{"type": "unix", "data": object{"path": m.Export}}}
	if err := m.run(ctx, "nbd-server-start", server); err != nil {
		return fmt.Errorf("export the disks: %w", err)
	}
	nodes, _, err := Of(ctx, m.Monitor, m.Numbers...)
	if err != nil {
		return err
	}
	for i, name := range m.Disks {
		if err := m.startDisk(ctx, i, name, nodes[i]); err != nil {
			return fmt.Errorf("mirror disk %s: %w", name, err)
		}
	}
	return nil
}

func (m *Mirror) startDisk(ctx context.Context, i int, name string, disk Nodes) error {
	target := object{
		"driver": "nbd", "node-name": targetNode(i), "export": name, "reconnect-delay": ReconnectDelay,
		// Zeroes take no space in the replica either. A QEMU whose mirror passes a
		// discard on (up to 10.0 its filter node drops it before any disk) must
		// not lose it here: the disks would differ.
		"discard": "unmap", "detect-zeroes": "unmap",
		"server": object{"type": "unix", "path": m.Target},
	}
	if err := m.run(ctx, "blockdev-add", target); err != nil {
		return err
	}
	job := object{
		"job-id": mirrorJob(i), "device": disk.Top, "target": targetNode(i), "sync": "none",
		"copy-mode": "write-blocking", "on-target-error": "stop", "auto-dismiss": true,
	}
	if err := m.run(ctx, "blockdev-mirror", job); err != nil {
		return err
	}
	export := object{"type": "nbd", "id": diskExport(i), "node-name": disk.Base, "name": name, "writable": false}
	return m.run(ctx, "block-export-add", export)
}

// Stop takes jobs, targets and exports down, as far as there are any. The guest's disks
// are as before Start. It waits for writes that are under way: an ErrMirror says that a
// mirror has failed, or its target does not answer, and is left for Force.
func (m *Mirror) Stop(ctx context.Context) error { return m.end(ctx, false) }

// Force is Stop for mirrors that have failed. No write of the guest may be under way:
// QEMU frees what such a write still uses, and crashes.
func (m *Mirror) Force(ctx context.Context) error { return m.end(ctx, true) }

func (m *Mirror) end(ctx context.Context, force bool) error {
	jobs, err := m.jobs(ctx)
	if err != nil {
		return err
	}
	for _, j := range jobs {
		switch {
		case !m.ours(j.Device):
			continue
		case j.Paused && !force:
			return fmt.Errorf("end mirror job %s: it is paused, I/O %s: %w", j.Device, j.IOStatus, ErrMirror)
		}
		if err := m.run(ctx, "block-job-cancel", object{"device": j.Device, "force": force}); err != nil {
			return fmt.Errorf("end mirror job %s: %w", j.Device, err)
		}
	}
	if err := m.waitGone(ctx, force); err != nil {
		return err
	}
	return m.clear(ctx)
}

// clear removes targets and exports; there are no jobs any more.
func (m *Mirror) clear(ctx context.Context) error {
	// Ends the exports too. Without a server there is nothing to stop.
	if err := m.run(ctx, "nbd-server-stop", nil); err != nil && !strings.Contains(err.Error(), "not running") {
		return fmt.Errorf("end the export of the disks: %w", err)
	}
	var nodes []struct {
		Name string `json:"node-name"`
	}
	if err := m.Monitor.Execute(ctx, "query-named-block-nodes", object{"flat": true}, &nodes); err != nil {
		return fmt.Errorf("list block nodes: %w", err)
	}
	for i := range m.Disks {
		for _, node := range nodes {
			if node.Name != targetNode(i) {
				continue
			}
			if err := m.run(ctx, "blockdev-del", object{"node-name": targetNode(i)}); err != nil {
				return fmt.Errorf("remove mirror target %s: %w", targetNode(i), err)
			}
		}
	}
	return nil
}

// waitGone waits for cancelled jobs to end. A cancelled job may wait for its
// target; yank cuts that connection, and then the job has failed.
func (m *Mirror) waitGone(ctx context.Context, force bool) error {
	ctx, cancel := context.WithTimeout(ctx, cancelBound)
	defer cancel()
	for round := 0; ; round++ {
		jobs, err := m.jobs(ctx)
		if err != nil {
			return err
		}
		left := slices.DeleteFunc(jobs, func(j blockJob) bool { return !m.ours(j.Device) })
		if len(left) == 0 {
			return nil
		}
		if round == 50 {
			for i := range m.Disks {
				_ = m.run(ctx, "yank", object{"instances": []object{{"type": "block-node", "node-name": targetNode(i)}}})
			}
		}
		if !force && slices.ContainsFunc(left, func(j blockJob) bool { return j.Paused }) {
			return fmt.Errorf("end mirror job %s: its target does not answer: %w", left[0].Device, ErrMirror)
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("end mirror job %s: %w", left[0].Device, ctx.Err())
		}
	}
}

func (m *Mirror) ours(job string) bool {
	for i := range m.Disks {
		if job == mirrorJob(i) {
			return true
		}
	}
	return false
}

type blockJob struct {
	Device   string `json:"device"`
	Ready    bool   `json:"ready"`
	Paused   bool   `json:"paused"`
	IOStatus string `json:"io-status"`
	Status   string `json:"status"`
	Len      int64  `json:"len"`    // bytes that were, or are, on the way to the target
	Offset   int64  `json:"offset"` // bytes that are there
	Error    string `json:"error"`
}

func (m *Mirror) jobs(ctx context.Context) (jobs []blockJob, err error) {
	if err := m.Monitor.Execute(ctx, "query-block-jobs", nil, &jobs); err != nil {
		return nil, fmt.Errorf("query mirror jobs: %w", err)
	}
	return jobs, nil
}

// ErrMirror says that a mirror job is gone or failed: writes of the guest may
// have gone past it.
var ErrMirror = errors.New("the mirror of a disk has failed")

// Check returns nil if every disk's job carries the guest's writes now.
func (m *Mirror) Check(ctx context.Context) error {
	jobs, err := m.jobs(ctx)
	if err != nil {
		return err
	}
	for i, name := range m.Disks {
		n := slices.IndexFunc(jobs, func(j blockJob) bool { return j.Device == mirrorJob(i) })
		if n < 0 {
			return fmt.Errorf("disk %s has no mirror job: %w", name, ErrMirror)
		}
		// A paused guest pauses nothing here; a job that met an error is paused
		// with an I/O status, and stays paused when a `cont` has made that "ok".
		if j := jobs[n]; !j.Ready || j.Paused || j.IOStatus != "ok" || j.Error != "" {
			return fmt.Errorf("disk %s: mirror job is %s, I/O %s %s: %w", name, j.Status, j.IOStatus, j.Error, ErrMirror)
		}
	}
	return nil
}

// Waiting says which of the missing disks, whose mirror has not connected, has a write
// under way; it is empty if none has. An error says that a mirror is not good.
func (m *Mirror) Waiting(ctx context.Context, missing []string) (waiting string, err error) {
	if err := m.Check(ctx); err != nil {
		return "", err
	}
	var exports []struct{ ID string }
	if err := m.Monitor.Execute(ctx, "query-block-exports", nil, &exports); err != nil {
		return "", err
	}
	jobs, err := m.jobs(ctx)
	if err != nil {
		return "", err
	}
	for i, name := range m.Disks {
		if !slices.ContainsFunc(exports, func(e struct{ ID string }) bool { return e.ID == diskExport(i) }) {
			return "", fmt.Errorf("disk %s is not exported", name)
		}
		n := slices.IndexFunc(jobs, func(j blockJob) bool { return j.Device == mirrorJob(i) })
		if n < 0 {
			return "", fmt.Errorf("disk %s: %w", name, ErrMirror)
		}
		if slices.Contains(missing, name) && jobs[n].Len != jobs[n].Offset {
			waiting = name
		}
	}
	return waiting, nil
}
