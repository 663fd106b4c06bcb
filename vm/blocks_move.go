package vm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
)

// BlockDevice controls the block graph of one disk of a running guest.
type BlocksDisk struct {
	Monitor qmp.Executor
	Number  int
	Name    string // the disk's name, also used for its NBD export
	// Preallocated means that the disk's space is reserved and discards are ignored.
	Preallocated bool
	// ThrottleID is the device ID for block_set_io_throttle, or "" if the disk cannot be throttled.
	Device string
	Limits Limits // shared by all of the guest's disks
}

// relocationJobID and sourceNode name the job and the temporary read-only node of a relocation.
func (d BlocksDisk) job() string    { return fmt.Sprintf("move%d", d.Number) }
func (d BlocksDisk) source() string { return fmt.Sprintf("from%d", d.Number) }

const written = "moved" // writes since the copy began

// Intervals for polling QEMU: copyPollInterval while the guest runs, fastPollInterval when it may
// be paused.
const (
	look = 20 * time.Millisecond
	soon = time.Millisecond
)

func (d BlocksDisk) do(ctx context.Context, command string, args object) error {
	return d.Monitor.Execute(ctx, command, args, nil)
}

// Copy starts a relocation. It copies the disk to path, an existing empty image of the same size,
// while the guest runs, until at most maxFinalCopy bytes differ. The caller must follow with
// FinishCopy or SettleRelocation. progress receives the bytes copied and the total.
func (d BlocksDisk) Copy(ctx context.Context, path, format string, tell func(done, total int64)) error {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, target := present(there, d.Number)
	for _, add := range d.chain(target, path, format, true) {
		if err := d.do(ctx, "blockdev-add", add); err != nil {
			return fmt.Errorf("open %s: %w", path, err)
		}
	}
	// The bitmap records writes from now on, to be copied again. The extra source node is needed
	// because QEMU makes a sparse full copy only from a node that nothing else uses.
	bitmap := object{"node": used.Base, "name": written, "granularity": chunk}
	source := object{"driver": "raw", "node-name": d.source(), "file": used.Base, "read-only": true}
	if err := d.do(ctx, "block-dirty-bitmap-add", bitmap); err != nil {
		return fmt.Errorf("note what is written to the disk: %w", err)
	}
	if err := d.do(ctx, "blockdev-add", source); err != nil {
		return fmt.Errorf("read the disk: %w", err)
	}
	began, copied := time.Now(), int64(0)
	// Checkpoint pauses wait for in-flight writes to the new file, and guest flushes wait for its
	// unsynced data. The small buffer and the frequent syncs keep both waits short.
	copying := object{"device": d.source(), "target": target.Base, "sync": "full", "buf-size": 1 << 20}
	unsynced := error(nil)
	err = d.run(ctx, look, "blockdev-mirror", copying, func(done, total int64) {
		copied, unsynced = total, disk.Sync(path)
		tell(done, total)
	})
	err = errors.Join(err, unsynced)
	if err == nil {
		err = d.do(ctx, "blockdev-del", object{"node-name": d.source()})
	}
	if err != nil {
		return fmt.Errorf("copy to %s: %w", path, err)
	}
	for pace := pace(0); ; {
		if err := disk.Sync(path); err != nil { // now, so that the final pause need not
			return err
		}
		left, err := d.left(ctx, used)
		if err != nil || left <= little {
			return err
		}
		if next := pace.round(copied, left, time.Since(began)); next != pace {
			if pace = next; d.slow(ctx, int64(pace)) != nil {
				return fmt.Errorf("copy to %s: the guest writes faster than that", path)
			}
		}
		began, copied = time.Now(), left
		if err := d.again(ctx, look, used, target); err != nil {
			return fmt.Errorf("copy to %s: %w", path, err)
		}
	}
}

// FinishCopy copies the remaining data and makes the new file durable. The guest must be paused.
func (d BlocksDisk) Finish(ctx context.Context) error {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, target := present(there, d.Number)
	err = d.again(ctx, soon, used, target)
	if err == nil { // the new file honours flushes from now on
		err = d.do(ctx, "blockdev-reopen", object{"options": d.chain(target, there[target.File].File, there[target.Base].Driver, false)})
	}
	if err == nil {
		err = d.do(ctx, "stop", object{}) // flushes all block nodes
	}
	if err != nil {
		return fmt.Errorf("copy to %s: %w", there[target.File].File, err)
	}
	return disk.Sync(there[target.File].File)
}

// dirtyBytes returns the number of bytes written to the disk since they were last copied.
func (d BlocksDisk) left(ctx context.Context, used Nodes) (int64, error) {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return 0, err
	}
	for _, bitmap := range there[used.Base].Bitmaps {
		if bitmap.Name == written {
			return bitmap.Count, nil
		}
	}
	return 0, errors.New("QEMU does not know what was written to the disk")
}

// copyDirty copies the data written since the previous pass.
func (d BlocksDisk) again(ctx context.Context, wait time.Duration, used, target Nodes) error {
	return d.run(ctx, wait, "blockdev-backup", object{
		"device": used.Base, "target": target.Base, "sync": "bitmap", "bitmap": written, "bitmap-mode": "on-success",
	}, func(int64, int64) {})
}

// runJob starts a copy job and waits for it to end.
func (d BlocksDisk) run(ctx context.Context, wait time.Duration, command string, args object, tell func(done, total int64)) error {
	args["job-id"], args["auto-dismiss"] = d.job(), false
	if err := d.do(ctx, command, args); err != nil {
		return err
	}
	for ended := false; ; {
		now, err := d.find(ctx)
		switch {
		case err != nil:
			return err
		case now == nil:
			return errors.New("QEMU has given it up")
		case now.Status == "concluded" && now.Error != "":
			return errors.New(now.Error)
		case now.Status == "concluded" && command == "blockdev-mirror" && !ended:
			return errors.New("QEMU has given it up") // e.g. the target has another size
		case now.Status == "concluded":
			return d.do(ctx, "job-dismiss", object{"id": d.job()})
		case now.Status == "ready" && !ended:
			tell(now.Total, now.Total)
			if err := d.do(ctx, "block-job-cancel", object{"device": d.job()}); err != nil { // the copy is complete
				return err
			}
			ended = true
		case !ended:
			tell(now.Done, now.Total)
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// fileNodes returns the blockdev-add options of the file and format nodes for path, matching those
// on the command line. While copying is set the nodes ignore flushes, which every checkpoint pause
// would otherwise wait for.
func (d BlocksDisk) chain(n Nodes, path, format string, copying bool) []object {
	file := object{"driver": "file", "node-name": n.File, "filename": path, "aio": "threads"}
	base := object{"driver": format, "node-name": n.Base, "file": n.File, "detect-zeroes": "unmap"}
	if d.Preallocated {
		delete(base, "detect-zeroes")
	}
	for _, o := range []object{file, base} {
		d.common(o)
		o["cache"] = object{"direct": false, "no-flush": copying}
	}
	return []object{file, base}
}

// withCommonOptions adds the options that all nodes of a disk share, and returns options.
func (d BlocksDisk) common(options object) object {
	options["cache"], options["discard"] = object{"direct": false, "no-flush": false}, "unmap"
	if d.Preallocated {
		options["discard"] = "ignore"
	}
	return options
}

// throttleWrites limits the guest's writes to the disk to rate chunks per second. A rate of 0
// removes that limit.
func (d BlocksDisk) slow(ctx context.Context, rate int64) error {
	if d.Device == "" {
		return nil
	}
	bound := d.Limits.Throttling(d.Device)
	bound["iops_wr"] = rate
	if rate != 0 {
		bound["iops_size"] = chunk // a larger write counts as several
	}
	if err := d.do(ctx, "block_set_io_throttle", bound); err != nil {
		return fmt.Errorf("set how fast the guest may write to a disk: %w", err)
	}
	return nil
}

// jobInfo is an entry of query-jobs.
type job struct {
	ID     string `json:"id"`
	Status string `json:"status"`
	Done   int64  `json:"current-progress"`
	Total  int64  `json:"total-progress"`
	Error  string `json:"error"`
}

// relocationJob returns the disk's relocation job, or nil if there is none.
func (d BlocksDisk) find(ctx context.Context) (*job, error) { return d.findJob(ctx, d.job()) }

func (d BlocksDisk) findJob(ctx context.Context, id string) (*job, error) {
	var jobs []job
	if err := d.Monitor.Execute(ctx, "query-jobs", object{}, &jobs); err != nil {
		return nil, fmt.Errorf("look how far the copy of a disk is: %w", err)
	}
	if i := slices.IndexFunc(jobs, func(j job) bool { return j.ID == id }); i >= 0 {
		return &jobs[i], nil
	}
	return nil, nil
}
