package vm

import (
	"context"
	"fmt"
	"time"
)

// streamRate limits block streaming, in bytes per second. The guest's own reads bypass the limit.
const fillRate = 256 << 20

// streamPollInterval is the time between two queries of a stream job.
const fillLook = 100 * time.Millisecond

// Stream copies all missing data from the disk's backing image while the guest runs, and then drops
// the backing image. Concurrent guest writes are preserved. Stream continues a job that an earlier
// agent started.
func (d BlocksDisk) Fill(ctx context.Context, tell func(done, total int64)) error {
	now, err := d.fillJob(ctx)
	if err != nil {
		return err
	}
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := present(there, d.Number)
	if now == nil {
		if there[used.Base].Backing == "" {
			return nil
		}
		// QEMU before 10.0.10 crashes in query-named-block-nodes while a concluded stream job
		// exists, hence auto-dismiss.
		job := object{"job-id": d.filling(), "device": used.Base, "speed": fillRate, "on-error": "report", "auto-dismiss": true}
		if err := d.do(ctx, "block-stream", job); err != nil {
			return fmt.Errorf("fill disk %s: %w", d.Name, err)
		}
	}
	for {
		now, err := d.fillJob(ctx)
		switch {
		case err != nil:
			return err
		case now == nil:
			return d.filled(ctx, used)
		}
		tell(now.Done, now.Total)
		select {
		case <-time.After(fillLook):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// streamJob returns the disk's stream job, or nil if none is running. It dismisses a concluded job
// left by release 74ae0454.
func (d BlocksDisk) fillJob(ctx context.Context) (*job, error) {
	now, err := d.findJob(ctx, d.filling())
	if err != nil || now == nil || now.Status != "concluded" {
		return now, err
	}
	return nil, d.do(ctx, "job-dismiss", object{"id": d.filling()})
}

// checkStreamed returns an error if the disk still has a backing file after its stream job has
// ended.
func (d BlocksDisk) filled(ctx context.Context, used Nodes) error {
	there, err := list(ctx, d.Monitor)
	if err == nil && there[used.Base].Backing != "" {
		err = fmt.Errorf("fill disk %s: QEMU's stream job has failed; check the backup target, and the free space for the disk", d.Name)
	}
	return err
}

func (d BlocksDisk) filling() string { return fmt.Sprintf("fill%d", d.Number) }
