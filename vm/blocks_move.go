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

// BlocksDisk is one of a running guest.
type BlocksDisk struct {
	Monitor qmp.Executor
	Number  int
	Name    string // under which it is exported, if it is
	// Preallocated: its space is taken, and what the guest discards is not given back.
	Preallocated bool
	// Device is what QEMU throttles it by; empty: it cannot.
	Device string
	Limits Limits // of all of the guest's disks
}

// Names of what a move needs beside the nodes of the new file.
func (d BlocksDisk) job() string    { return fmt.Sprintf("move%d", d.Number) }
func (d BlocksDisk) source() string { return fmt.Sprintf("from%d", d.Number) }

const written = "moved" // since the copy began; a bitmap

// look is the time between two looks at a copy; soon that while the guest stands still.
const (
	look = 20 * time.Millisecond
	soon = time.Millisecond
)

func (d BlocksDisk) do(ctx context.Context, command string, args object) error {
	return d.Monitor.Execute(ctx, command, args, nil)
}

// Copy copies the disk to a file that is there, empty and as large, while the guest runs
// on, until they differ by little. Finish follows, or Settle. tell hears how many bytes are
// copied, and of how many.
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
	// What is written from now on is copied again. QEMU copies all of a disk thin only from
	// a node that nothing uses.
	bitmap := object{"node": used.Base, "name": written, "granularity": chunk}
	source := object{"driver": "raw", "node-name": d.source(), "file": used.Base, "read-only": true}
	if err := d.do(ctx, "block-dirty-bitmap-add", bitmap); err != nil {
		return fmt.Errorf("note what is written to the disk: %w", err)
	}
	if err := d.do(ctx, "blockdev-add", source); err != nil {
		return fmt.Errorf("read the disk: %w", err)
	}
	began, copied := time.Now(), int64(0)
	// Each checkpoint's pause waits for what is under way to the new file, and each flush of
	// the guest for what the host has not written of it yet: both are kept small.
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
		if err := disk.Sync(path); err != nil { // before the guest waits for that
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

// Finish copies the rest of a disk of a guest that stands still, and makes it durable.
func (d BlocksDisk) Finish(ctx context.Context) error {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, target := present(there, d.Number)
	err = d.again(ctx, soon, used, target)
	if err == nil { // from now on it is flushed as a guest's disk is
		err = d.do(ctx, "blockdev-reopen", object{"options": d.chain(target, there[target.File].File, there[target.Base].Driver, false)})
	}
	if err == nil {
		err = d.do(ctx, "stop", object{}) // which flushes all that there is
	}
	if err != nil {
		return fmt.Errorf("copy to %s: %w", there[target.File].File, err)
	}
	return disk.Sync(there[target.File].File)
}

// left is how many bytes were written to the disk since they were copied last.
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

// again copies what was written since the last time.
func (d BlocksDisk) again(ctx context.Context, wait time.Duration, used, target Nodes) error {
	return d.run(ctx, wait, "blockdev-backup", object{
		"device": used.Base, "target": target.Base, "sync": "bitmap", "bitmap": written, "bitmap-mode": "on-success",
	}, func(int64, int64) {})
}

// run has a job copy, and waits for its end.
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
			return errors.New("QEMU has given it up") // as for a target of another size
		case now.Status == "concluded":
			return d.do(ctx, "job-dismiss", object{"id": d.job()})
		case now.Status == "ready" && !ended:
			tell(now.Total, now.Total)
			if err := d.do(ctx, "block-job-cancel", object{"device": d.job()}); err != nil { // it has all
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

// chain are the nodes of a file, with the options that those of the command line have. One
// that is being copied to is not flushed: each checkpoint's pause would wait for that.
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

// common are the options that all nodes of a disk have.
func (d BlocksDisk) common(options object) object {
	options["cache"], options["discard"] = object{"direct": false, "no-flush": false}, "unmap"
	if d.Preallocated {
		options["discard"] = "ignore"
	}
	return options
}

// slow bounds how many chunks the guest writes to the disk in a second; 0: it does not.
func (d BlocksDisk) slow(ctx context.Context, rate int64) error {
	if d.Device == "" {
		return nil
	}
	bound := d.Limits.Throttling(d.Device)
	bound["iops_wr"] = rate
	if rate != 0 {
		bound["iops_size"] = chunk // a longer write counts as several
	}
	if err := d.do(ctx, "block_set_io_throttle", bound); err != nil {
		return fmt.Errorf("set how fast the guest may write to a disk: %w", err)
	}
	return nil
}

// job is one as QEMU lists it.
type job struct {
	ID     string `json:"id"`
	Status string `json:"status"`
	Done   int64  `json:"current-progress"`
	Total  int64  `json:"total-progress"`
	Error  string `json:"error"`
}

// find is the disk's copy; nil: there is none.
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
