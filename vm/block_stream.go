package vm

import (
	"context"
	"fmt"
	"time"

	"vmctl/store/sparse"
	"vmctl/vm/disk"
	"vmctl/vm/wait"
)

// streamPollInterval is the time between two queries of a stream job.
const streamPollInterval = 10 * time.Millisecond

// Stream holds what StreamFromBacking needs beside the disk.
type Stream struct {
	// DataRanges returns the parts of a range in which the backing image may have data. All others must read as zeroes.
	DataRanges func(ctx context.Context, within sparse.Range) (sparse.Ranges, error)
	// NBDSocket is where QEMU's NBD server listens, or will be started.
	NBDSocket string
	// Progress is told the position in the disk.
	Progress func(done, total int64)
}

// StreamFromBacking copies all missing data from the disk's backing image while the guest runs, and
// then drops the backing image. Concurrent guest writes are preserved. It continues wherever an
// earlier agent stopped. On success, the image no longer needs its backing image even after a power cut.
func (d BlockDevice) StreamFromBacking(ctx context.Context, stream Stream) error {
	if _, err := d.streamJob(ctx); err != nil { // a concluded job would crash the next query
		return err
	}
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	backing := graph[used.Format].Backing
	if backing == "" { // an earlier agent may not have flushed that
		return d.finishStream(ctx, used)
	}

	if backing != graph[d.emptyBackingNode()].File {
		if err := d.emptyBacking(ctx, graph, used, stream); err != nil {
			return fmt.Errorf("stream disk %s: %w", d.Name, err)
		}
	}
	return d.dropBacking(ctx, graph, used)
}

// emptyBacking copies the data of the disk's backing image, and then replaces that image with one of no length.
// The header still names the former one, so the next QEMU finds there whatever a power cut has undone.
func (d BlockDevice) emptyBacking(ctx context.Context, graph map[string]blockNodeInfo, used BlockNodeNames, stream Stream) error {
	// The filter of a paused job stores what the guest reads, so that nothing is fetched twice.
	if err := d.ensureStreamJob(ctx, used.Format); err != nil {
		return err
	}
	_ = d.execute(ctx, "job-pause", qmpObject{"id": d.streamJobID()}) // refused if the job is paused or has ended

	if err := d.copyBackingData(ctx, used.Format, stream); err != nil {
		return err
	}
	if err := d.cancelJob(ctx, d.streamJobID()); err != nil {
		return err
	}

	empty := d.emptyBackingNode()
	if _, exists := graph[empty]; !exists {
		options := qmpObject{"driver": "null-co", "node-name": empty, "size": 0, "read-only": true, "read-zeroes": true}
		if err := d.execute(ctx, "blockdev-add", options); err != nil {
			return err
		}
	}
	if err := disk.Sync(graph[used.File].File); err != nil { // the reopen flushes, and stalls the guest meanwhile
		return err
	}
	// Unlike blockdev-reopen, this keeps the node's other options.
	return d.executeHMP(ctx, fmt.Sprintf(`qemu-io %s "reopen -o backing=%s"`, used.Format, empty))
}

func (d BlockDevice) ensureStreamJob(ctx context.Context, node string) error {
	status, err := d.streamJob(ctx)
	if err != nil || status != nil {
		return err
	}
	// Set auto-dismiss, because QEMU before 10.0.10 crashes in query-named-block-nodes while a
	// concluded stream job exists.
	job := qmpObject{"job-id": d.streamJobID(), "device": node, "speed": streamRate, "on-error": "report", "auto-finalize": false, "auto-dismiss": true}
	return d.execute(ctx, "block-stream", job)
}

// dropBacking removes the backing file from the image's header, which only a stream job can do. The job ends at the first
// hole, because that lies beyond the end of the empty backing image.
func (d BlockDevice) dropBacking(ctx context.Context, graph map[string]blockNodeInfo, used BlockNodeNames) error {
	if err := d.ensureStreamJob(ctx, used.Format); err != nil {
		return fmt.Errorf("finish streaming disk %s: %w", d.Name, err)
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
		return fmt.Errorf("stream disk %s: QEMU's stream job has failed; check the drive, and its free space", d.Name)
	}
	if err := d.flush(ctx, graph, used); err != nil {
		return err
	}
	if _, exists := graph[d.emptyBackingNode()]; exists {
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.emptyBackingNode()}); err != nil {
			return fmt.Errorf("finish streaming disk %s: %w", d.Name, err)
		}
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

func (d BlockDevice) emptyBackingNode() string { return fmt.Sprintf("empty%d", d.SlotNumber) }

// StreamFromBacking copies all missing data from a disk's backing image; see
// BlockDevice.StreamFromBacking.
func (m *Machine) StreamFromBacking(ctx context.Context, diskIndex int, stream Stream) error {
	return m.blockDevice(diskIndex).StreamFromBacking(ctx, stream)
}
