package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/vm/qmp"
	"vmctl/vm/wait"
)

// DiskMirror is the QEMU side of disk replication. Each disk has a write-blocking mirror job to an
// NBD server, a request log for its flushes and discards, and a read-only export for resync comparisons.
type DiskMirror struct {
	Monitor         qmp.Executor
	Disks           []string // disk names, in command line order
	DiskSlotNumbers []int    // disk numbers, parallel to Disks
	Preallocated    []string // the disks that ignore discards
	TargetSocket    string   // the target NBD server, with each disk's export and its RequestLogExport
	NBDSocket       string   // QEMU's NBD server, with the same export names
}

// DiskMirror returns a DiskMirror for the machine's local disks. It does not contact QEMU.
func (m *Machine) DiskMirror(targetSocket, nbdSocket string) *DiskMirror {
	mirror := &DiskMirror{Monitor: lazyMonitor{m}, TargetSocket: targetSocket, NBDSocket: nbdSocket}
	for _, d := range m.localDevices() {
		mirror.Disks, mirror.DiskSlotNumbers = append(mirror.Disks, d.Name), append(mirror.DiskSlotNumbers, d.SlotNumber)
		if d.Preallocated {
			mirror.Preallocated = append(mirror.Preallocated, d.Name)
		}
	}
	return mirror
}

// MirrorReconnectSeconds is how long QEMU blocks mirrored writes while the agent is unreachable. It
// exceeds the longest lease, so the guard freezes the guest before QEMU gives up and allows
// unreplicated writes. A write may also wait ActivityLogReconnectSeconds for the activity log,
// and as long again as for the mirror for the request log.
const MirrorReconnectSeconds = 36

// mirrorCancelTimeout limits the wait for cancelled mirror jobs to end.
const mirrorCancelTimeout = 5 * time.Second

func (m *DiskMirror) execute(ctx context.Context, command string, args qmpObject) error {
	if args == nil {
		args = qmpObject{}
	}
	return m.Monitor.Execute(ctx, command, args, nil)
}

func (m *DiskMirror) device(i int) BlockDevice {
	return BlockDevice{Monitor: m.Monitor, SlotNumber: m.DiskSlotNumbers[i], Name: m.Disks[i], Preallocated: slices.Contains(m.Preallocated, m.Disks[i])}
}

func targetNode(i int) string { return fmt.Sprintf("t%d", i) }

func mirrorJobID(i int) string { return fmt.Sprintf("m%d", i) }

func diskExportID(i int) string { return "ex-" + InitialBlockNodes(i).Format }

// Start creates the mirror jobs and exports, after removing any left by an earlier agent. A server
// must already be listening on TargetSocket.
func (m *DiskMirror) Start(ctx context.Context) error {
	if err := m.Stop(ctx); err != nil {
		return err
	}
	if err := (BlockDevice{Monitor: m.Monitor}).ensureNBDServer(ctx, m.NBDSocket); err != nil {
		return fmt.Errorf("export the disks: %w", err)
	}
	nodes, sizes, err := queryDiskNodes(ctx, m.Monitor, m.DiskSlotNumbers...)
	if err != nil {
		return err
	}
	for i, name := range m.Disks {
		if err := m.startDisk(ctx, i, name, nodes[i], sizes[i]); err != nil {
			return fmt.Errorf("mirror disk %s: %w", name, err)
		}
	}
	return nil
}

// A mirror job lets only one write at a time into each granule, and has two bitmaps with a bit for each.
const (
	minMirrorGranularity = 4 << 10
	maxMirrorGranularity = 64 << 10
	maxMirrorGranules    = 1 << 25 // more would cost memory, and slow scattered writes down
	// mirrorBufferGranules sizes the buffer for background copies. The job makes none, but touches a page of each granule.
	mirrorBufferGranules = 16
)

// mirrorGranularity returns the finest granularity that a disk of this size can afford.
func mirrorGranularity(size int64) int64 {
	granularity := int64(minMirrorGranularity)
	for granularity < maxMirrorGranularity && size > granularity*maxMirrorGranules {
		granularity *= 2
	}
	return granularity
}

func (m *DiskMirror) startDisk(ctx context.Context, i int, name string, disk BlockNodeNames, size int64) error {
	target := qmpObject{
		"driver": "nbd", "node-name": targetNode(i), "export": name, "reconnect-delay": MirrorReconnectSeconds,
		// detect-zeroes turns written zeroes into holes in the replica, as on the local disk. The
		// replica must also apply any discard that the mirror job forwards, or the disks would
		// diverge. (Up to QEMU 10.0 the mirror drops discards before they reach either disk.)
		"discard": "unmap", "detect-zeroes": "unmap",
		"server": qmpObject{"type": "unix", "path": m.TargetSocket},
	}
	if err := m.execute(ctx, "blockdev-add", target); err != nil {
		return err
	}
	granularity := mirrorGranularity(size)
	job := qmpObject{
		"job-id": mirrorJobID(i), "target": targetNode(i), "sync": "none",
		"copy-mode": "write-blocking", "on-target-error": "stop", "auto-dismiss": true,
		"granularity": granularity, "buf-size": granularity * mirrorBufferGranules,
	}
	if err := m.device(i).startMirrorJob(ctx, job, m.TargetSocket); err != nil {
		return err
	}
	export := qmpObject{"type": "nbd", "id": diskExportID(i), "node-name": disk.Format, "name": name, "writable": false}
	return m.execute(ctx, "block-export-add", export)
}

// Stop waits for in-flight writes and removes all mirror jobs, targets and exports. It returns
// ErrMirrorJobFailed if a job has failed or its target does not answer; such a job needs ForceStop.
func (m *DiskMirror) Stop(ctx context.Context) error { return m.cancelJobs(ctx, false) }

// ForceStop is like Stop but also removes failed mirror jobs. No guest write may be in flight, or
// QEMU crashes with a use after free.
func (m *DiskMirror) ForceStop(ctx context.Context) error { return m.cancelJobs(ctx, true) }

func (m *DiskMirror) cancelJobs(ctx context.Context, force bool) error {
	jobs, err := m.jobs(ctx)
	if err != nil {
		return err
	}
	for _, j := range jobs {
		switch {
		case !m.ownsJob(j.Device):
			continue
		case j.Paused && !force:
			return fmt.Errorf("cancel mirror job %s: it is paused, I/O %s: %w", j.Device, j.IOStatus, ErrMirrorJobFailed)
		}
		if err := m.execute(ctx, "block-job-cancel", qmpObject{"device": j.Device, "force": force}); err != nil {
			return fmt.Errorf("cancel mirror job %s: %w", j.Device, err)
		}
	}
	if err := m.waitForJobsToEnd(ctx, force); err != nil {
		return err
	}
	return m.removeTargets(ctx)
}

// removeTargets removes the target nodes, the request logs, and all exports except those of a
// snapshot. The jobs must have ended.
func (m *DiskMirror) removeTargets(ctx context.Context) error {
	// The NBD server keeps running: nbd-server-stop hangs QEMU 7.2 for good if a client, such as the
	// reader of a snapshot, is in its handshake.
	if _, err := (BlockDevice{Monitor: m.Monitor}).removeExports(ctx, func(id, _ string) bool { return !isViewExport(id) }); err != nil {
		return err
	}
	graph, err := queryBlockNodes(ctx, m.Monitor)
	if err != nil {
		return err
	}
	for i, name := range m.Disks {
		if graph[targetNode(i)].Name != "" {
			if err := m.execute(ctx, "blockdev-del", qmpObject{"node-name": targetNode(i)}); err != nil {
				return fmt.Errorf("remove mirror target %s: %w", targetNode(i), err)
			}
		}
		if err := m.device(i).removeRequestLog(ctx, graph); err != nil {
			return fmt.Errorf("remove the request log of disk %s: %w", name, err)
		}
	}
	return nil
}

// waitForJobsToEnd waits for the cancelled jobs to end. A cancelled job may block on its target;
// QEMU's yank command then cuts the connection, which fails the job.
func (m *DiskMirror) waitForJobsToEnd(ctx context.Context, force bool) error {
	ctx, cancel := context.WithTimeout(ctx, mirrorCancelTimeout)
	defer cancel()
	for round := 0; ; round++ {
		jobs, err := m.jobs(ctx)
		if err != nil {
			return err
		}
		remaining := slices.DeleteFunc(jobs, func(j blockJob) bool { return !m.ownsJob(j.Device) })
		if len(remaining) == 0 {
			return nil
		}
		if round == 50 {
			for i := range m.Disks {
				_ = m.execute(ctx, "yank", qmpObject{"instances": []qmpObject{{"type": "block-node", "node-name": targetNode(i)}}})
			}
		}
		if !force && slices.ContainsFunc(remaining, blockJob.isStoppedByError) {
			return fmt.Errorf("cancel mirror job %s: its target does not answer: %w", remaining[0].Device, ErrMirrorJobFailed)
		}
		if !wait.Sleep(ctx, 10*time.Millisecond) {
			return fmt.Errorf("cancel mirror job %s: %w", remaining[0].Device, ctx.Err())
		}
	}
}

func (m *DiskMirror) ownsJob(job string) bool {
	for i := range m.Disks {
		if job == mirrorJobID(i) {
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
	Len      int64  `json:"len"`    // bytes written or in flight to the target
	Offset   int64  `json:"offset"` // bytes that have reached the target
	Error    string `json:"error"`
}

// isStoppedByError tells such a job from one that drains the disk before it ends, which QEMU also reports as paused.
func (j blockJob) isStoppedByError() bool {
	return j.Paused && (j.IOStatus != "ok" || j.Status == "standby" || j.Status == "paused")
}

func (m *DiskMirror) jobs(ctx context.Context) (jobs []blockJob, err error) {
	if err := m.Monitor.Execute(ctx, "query-block-jobs", nil, &jobs); err != nil {
		return nil, fmt.Errorf("query mirror jobs: %w", err)
	}
	return jobs, nil
}

// ErrMirrorJobFailed means that a mirror job is missing or has failed, so guest writes may have bypassed it.
var ErrMirrorJobFailed = errors.New("the mirror of a disk has failed")

// Check returns nil if every disk's mirror job is currently replicating writes.
func (m *DiskMirror) Check(ctx context.Context) error {
	jobs, err := m.jobs(ctx)
	if err != nil {
		return err
	}
	for i, name := range m.Disks {
		n := slices.IndexFunc(jobs, func(j blockJob) bool { return j.Device == mirrorJobID(i) })
		if n < 0 {
			return fmt.Errorf("disk %s has no mirror job: %w", name, ErrMirrorJobFailed)
		}
		// A paused job has hit an error, because pausing the guest does not pause its jobs. The I/O
		// status alone is not enough: `cont` resets it to "ok" while the job stays paused.
		if j := jobs[n]; !j.Ready || j.Paused || j.IOStatus != "ok" || j.Error != "" {
			return fmt.Errorf("disk %s: mirror job is %s, I/O %s %s: %w", name, j.Status, j.IOStatus, j.Error, ErrMirrorJobFailed)
		}
	}
	return nil
}

// DiskWaitingForTarget returns the name of a disk on which a guest write is blocked because the mirror job
// has no connection to its NBD target, or "" if there is none. The caller lists the disks without a
// connection in disconnected. DiskWaitingForTarget fails if a mirror job has failed, or an export or a request log is missing.
func (m *DiskMirror) DiskWaitingForTarget(ctx context.Context, disconnected []string) (blocked string, err error) {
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
	graph, err := queryBlockNodes(ctx, m.Monitor)
	if err != nil {
		return "", err
	}
	for i, name := range m.Disks {
		if d := m.device(i); graph[d.requestLogNode()].Name == "" {
			if can, err := d.canLogRequests(ctx, graph); can || err != nil {
				return "", fmt.Errorf("disk %s: %w", name, cmp.Or(err, errNoRequestLog))
			}
		}
		if !slices.ContainsFunc(exports, func(e struct{ ID string }) bool { return e.ID == diskExportID(i) }) {
			return "", fmt.Errorf("disk %s is not exported", name)
		}
		n := slices.IndexFunc(jobs, func(j blockJob) bool { return j.Device == mirrorJobID(i) })
		if n < 0 {
			return "", fmt.Errorf("disk %s: %w", name, ErrMirrorJobFailed)
		}
		if slices.Contains(disconnected, name) && jobs[n].Len != jobs[n].Offset {
			blocked = name
		}
	}
	return blocked, nil
}
