package vm

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/wait"
)

// streamRate limits block streaming, in bytes per second. The guest's own reads bypass the limit.
const streamRate = 256 << 20

// streamPollInterval is the time between two queries of a stream job.
const streamPollInterval = 100 * time.Millisecond

// StreamFromBacking copies all missing data from the disk's backing image while the guest runs, and
// then drops the backing image. Concurrent guest writes are preserved. It continues a job that an
// earlier agent started. On success, the image no longer needs its backing image even after a power cut.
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
		if graph[used.Format].Backing == "" { // an earlier agent may not have flushed that
			return d.finishStream(ctx, used)
		}
		// Set auto-dismiss, because QEMU before 10.0.10 crashes in query-named-block-nodes while a
		// concluded stream job exists.
		job := qmpObject{
			"job-id": d.streamJobID(), "device": used.Format, "speed": streamRate, "on-error": "report", "auto-finalize": false, "auto-dismiss": true,
		}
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
			return d.finishStream(ctx, used)
		case status.Status == "pending":
			// QEMU removes the backing file from the image's header without a flush. If it then died, the
			// clusters whose table entries were only in its cache would read as zeros.
			if err := d.flush(ctx, graph, used); err != nil {
				return err
			}
			if err := d.execute(ctx, "job-finalize", qmpObject{"id": d.streamJobID()}); err != nil {
				return fmt.Errorf("finish streaming disk %s: %w", d.Name, err)
			}
			continue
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

// finishStream makes the end of a stream job durable. It fails if the disk still has a backing file.
func (d BlockDevice) finishStream(ctx context.Context, used BlockNodeNames) error {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	if graph[used.Format].Backing != "" {
		return fmt.Errorf("stream disk %s: QEMU's stream job has failed; check the backup target, and the free space for the disk", d.Name)
	}
	if err := d.flush(ctx, graph, used); err != nil {
		return err
	}
	// QEMU drops the backing node even if it cannot write the header.
	hasBacking, err := disk.HasBackingFile(graph[used.File].File)
	if hasBacking {
		return fmt.Errorf("stream disk %s: QEMU could not update the image's header; check the drive, and stop the guest once", d.Name)
	}
	return err
}

// flush writes QEMU's caches of the disk's image to the drive. It syncs the file first, because QEMU's flush stalls the
// guest. qemu-io's command flush reports no error, whereas a reopen without changes flushes and does.
func (d BlockDevice) flush(ctx context.Context, graph map[string]blockNodeInfo, used BlockNodeNames) error {
	err := disk.Sync(graph[used.File].File)
	if err == nil {
		err = d.executeHMP(ctx, "qemu-io "+used.Format+" reopen")
	}
	if err != nil {
		return fmt.Errorf("flush disk %s: %w", d.Name, err)
	}
	return nil
}

func (d BlockDevice) streamJobID() string { return fmt.Sprintf("fill%d", d.SlotNumber) }

// StreamFromBacking copies all missing data from a disk's backing image; see
// BlockDevice.StreamFromBacking.
func (m *Machine) StreamFromBacking(ctx context.Context, diskIndex int, progress func(done, total int64)) error {
	return m.blockDevice(diskIndex).StreamFromBacking(ctx, progress)
}
