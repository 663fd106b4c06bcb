package vm

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm/wait"
)

// streamRate limits block streaming, in bytes per second. The guest's own reads bypass the limit.
const streamRate = 256 << 20

// streamPollInterval is the time between two queries of a stream job.
const streamPollInterval = 100 * time.Millisecond

// StreamFromBacking copies all missing data from the disk's backing image while the guest runs, and
// then drops the backing image. Concurrent guest writes are preserved. It continues a job that an
// earlier agent started.
func (d BlockDevice) StreamFromBacking(ctx context.Context, progress func(done, total int64)) error {
	status, err := d.streamJob(ctx)
	if err != nil {
		return err
	}
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	if status == nil {
		if graph[used.Format].Backing == "" {
			return nil
		}
		// Set auto-dismiss, because QEMU before 10.0.10 crashes in query-named-block-nodes while a
		// concluded stream job exists.
		job := qmpObject{"job-id": d.streamJobID(), "device": used.Format, "speed": streamRate, "on-error": "report", "auto-dismiss": true}
		if err := d.execute(ctx, "block-stream", job); err != nil {
			return fmt.Errorf("start streaming disk %s: %w", d.Name, err)
		}
	}
	for {
		status, err := d.streamJob(ctx)
		switch {
		case err != nil:
			return err
		case status == nil:
			return d.checkStreamed(ctx, used)
		}
		progress(status.Done, status.Total)
		if !wait.Sleep(ctx, streamPollInterval) {
			return context.Cause(ctx)
		}
	}
}

// streamJob returns the disk's stream job, or nil if none is running. It dismisses a concluded job
// that the older vmctl release 0.2.0 left behind.
func (d BlockDevice) streamJob(ctx context.Context) (*jobInfo, error) {
	status, err := d.findJob(ctx, d.streamJobID())
	if err != nil || status == nil || status.Status != "concluded" {
		return status, err
	}
	return nil, d.execute(ctx, "job-dismiss", qmpObject{"id": d.streamJobID()})
}

// checkStreamed returns an error if the disk still has a backing file after its stream job has
// ended.
func (d BlockDevice) checkStreamed(ctx context.Context, used BlockNodeNames) error {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err == nil && graph[used.Format].Backing != "" {
		err = fmt.Errorf("stream disk %s: QEMU's stream job has failed; check the backup target, and the free space for the disk", d.Name)
	}
	return err
}

func (d BlockDevice) streamJobID() string { return fmt.Sprintf("fill%d", d.SlotNumber) }

// StreamFromBacking copies all missing data from a disk's backing image; see
// BlockDevice.StreamFromBacking.
func (m *Machine) StreamFromBacking(ctx context.Context, diskIndex int, progress func(done, total int64)) error {
	return m.blockDevice(diskIndex).StreamFromBacking(ctx, progress)
}
