package vm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// BlockDevice controls the block graph of one disk of a running guest.
type BlockDevice struct {
	Monitor    qmp.Executor
	SlotNumber int
	Name       string // the disk's name, also used for its NBD export
	// Preallocated means that the disk's space is reserved and discards are ignored.
	Preallocated bool
	// ThrottleID is the device ID for block_set_io_throttle, or "" if the disk cannot be throttled.
	ThrottleID string
	Limits     specs.Limits // shared by all of the guest's disks

	images *discardableImages // nil if nothing changes the image without QEMU
}

// relocationJobID and sourceNode name the job and the temporary read-only node that copy the disk
// to another image file.
func (d BlockDevice) relocationJobID() string { return fmt.Sprintf("move%d", d.SlotNumber) }
func (d BlockDevice) sourceNode() string      { return fmt.Sprintf("from%d", d.SlotNumber) }

const relocationBitmap = "moved" // name of the dirty bitmap of guest writes that still have to be copied to the new file

// Intervals for polling QEMU: copyPollInterval while the guest runs, fastPollInterval when it may
// be paused.
const (
	copyPollInterval = 20 * time.Millisecond
	fastPollInterval = time.Millisecond
)

func (d BlockDevice) execute(ctx context.Context, command string, args qmpObject) error {
	return d.Monitor.Execute(ctx, command, args, nil)
}

// StartRelocation starts to relocate the disk to targetPath, an existing empty image of the same
// size. It copies while the guest runs, until the two files differ by at most 2 MiB (maxFinalCopy).
// The caller must follow with FinishRelocationCopy or CommitOrAbortRelocation. progress receives
// the bytes copied and the total.
func (d BlockDevice) StartRelocation(ctx context.Context, targetPath, format string, progress func(done, total int64)) error {
	used, target, err := d.trackRelocationWrites(ctx)
	if err != nil {
		return err
	}
	if err := d.openRelocationTarget(ctx, target, targetPath, format); err != nil {
		return err
	}
	// The extra source node is needed because QEMU makes a sparse full copy only from a node that
	// nothing else uses.
	source := qmpObject{"driver": "raw", "node-name": d.sourceNode(), "file": used.Format, "read-only": true}
	if err := d.execute(ctx, "blockdev-add", source); err != nil {
		return fmt.Errorf("read the disk: %w", err)
	}
	began, copied := time.Now(), int64(0)
	// Use a small buffer and sync the new file often. A checkpoint pause waits for the job's
	// in-flight writes, and a guest flush waits for the new file's unsynced data, so both amounts
	// must stay small.
	copying := qmpObject{"device": d.sourceNode(), "target": target.Format, "sync": "full", "buf-size": 1 << 20}
	syncErr := error(nil)
	err = d.runJob(ctx, copyPollInterval, "blockdev-mirror", copying, func(done, total int64) {
		copied, syncErr = total, disk.Sync(targetPath)
		progress(done, total)
	})
	err = errors.Join(err, syncErr)
	if err == nil {
		err = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.sourceNode()})
	}
	if err != nil {
		return fmt.Errorf("copy to %s: %w", targetPath, err)
	}
	return d.converge(ctx, used, target, targetPath, began, copied)
}

// StartRelocationByCopy is like StartRelocation, but copyImage creates targetPath as a copy of the
// disk's raw file, and returns the bytes that it copied. Such a copy skips holes, whereas QEMU's
// mirror job zeroes them 1 MiB at a time. QEMU then copies what the guest wrote in the meantime.
func (d BlockDevice) StartRelocationByCopy(ctx context.Context, targetPath, format string, copyImage func() (int64, error)) error {
	used, target, err := d.trackRelocationWrites(ctx)
	if err != nil {
		return err
	}
	began := time.Now()
	copied, err := copyImage()
	if err != nil {
		return err
	}
	if err := d.openRelocationTarget(ctx, target, targetPath, format); err != nil {
		return err
	}
	return d.converge(ctx, used, target, targetPath, began, copied)
}

// trackRelocationWrites adds the dirty bitmap of the writes that must be copied again. It returns
// the names of the disk's current nodes and of those for its new file.
func (d BlockDevice) trackRelocationWrites(ctx context.Context) (used, target BlockNodeNames, err error) {
	d.images.hold(d, heldForRelocation)
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return used, target, err
	}
	used, target = activeNodes(graph, d.SlotNumber)
	if err := d.execute(ctx, "block-dirty-bitmap-add", qmpObject{"node": used.Format, "name": relocationBitmap, "granularity": dirtyChunk}); err != nil {
		return used, target, fmt.Errorf("add a dirty bitmap to the disk: %w", err)
	}
	return used, target, nil
}

func (d BlockDevice) openRelocationTarget(ctx context.Context, target BlockNodeNames, targetPath, format string) error {
	for _, add := range d.fileNodes(target, targetPath, format, true) {
		if err := d.execute(ctx, "blockdev-add", add); err != nil {
			return fmt.Errorf("open %s: %w", targetPath, err)
		}
	}
	return nil
}

// converge copies the guest's recent writes to the new file until at most maxFinalCopy bytes are
// left, and throttles a guest that writes faster. began and copied describe the first, full pass.
func (d BlockDevice) converge(ctx context.Context, used, target BlockNodeNames, targetPath string, began time.Time, copied int64) error {
	for throttle := writeThrottle(0); ; {
		if err := disk.Sync(targetPath); err != nil { // sync now to keep the final pause short
			return err
		}
		dirty, err := d.dirtyBytes(ctx, used)
		if err != nil || dirty <= maxFinalCopy {
			return err
		}
		if next := throttle.afterPass(copied, dirty, time.Since(began)); next != throttle {
			if throttle = next; d.throttleWrites(ctx, int64(throttle)) != nil {
				return fmt.Errorf("copy to %s: the guest writes faster than the disk is copied, and cannot be throttled", targetPath)
			}
		}
		began, copied = time.Now(), dirty
		if err := d.copyDirty(ctx, copyPollInterval, used, target); err != nil {
			return fmt.Errorf("copy to %s: %w", targetPath, err)
		}
	}
}

// FinishRelocationCopy copies the data that StartRelocation left to the disk's new image file, and
// makes that file durable. The guest must be paused.
func (d BlockDevice) FinishRelocationCopy(ctx context.Context) error {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, target := activeNodes(graph, d.SlotNumber)
	err = d.copyDirty(ctx, fastPollInterval, used, target)
	if err == nil { // the new file honours flushes from now on
		err = d.execute(ctx, "blockdev-reopen", qmpObject{"options": d.fileNodes(target, graph[target.File].File, graph[target.Format].Driver, false)})
	}
	if err == nil {
		err = d.execute(ctx, "stop", qmpObject{}) // flushes all block nodes
	}
	if err != nil {
		return fmt.Errorf("copy to %s: %w", graph[target.File].File, err)
	}
	return disk.Sync(graph[target.File].File)
}

// dirtyBytes returns the number of bytes written to the disk since they were last copied.
func (d BlockDevice) dirtyBytes(ctx context.Context, used BlockNodeNames) (int64, error) {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return 0, err
	}
	for _, bitmap := range graph[used.Format].Bitmaps {
		if bitmap.Name == relocationBitmap {
			return bitmap.Count, nil
		}
	}
	return 0, errors.New("the disk's dirty bitmap is missing")
}

// copyDirty copies the clusters that the guest wrote since the previous copy pass to the disk's new
// image file.
func (d BlockDevice) copyDirty(ctx context.Context, pollInterval time.Duration, used, target BlockNodeNames) error {
	return d.runJob(ctx, pollInterval, "blockdev-backup", qmpObject{
		"device": used.Format, "target": target.Format, "sync": "bitmap", "bitmap": relocationBitmap, "bitmap-mode": "on-success",
	}, func(int64, int64) {})
}

// runJob starts a copy job and waits for it to end.
func (d BlockDevice) runJob(ctx context.Context, pollInterval time.Duration, command string, args qmpObject, progress func(done, total int64)) error {
	args["job-id"], args["auto-dismiss"] = d.relocationJobID(), false
	if err := d.execute(ctx, command, args); err != nil {
		return err
	}
	for completing := false; ; {
		info, err := d.relocationJob(ctx)
		switch {
		case err != nil:
			return err
		case info == nil:
			return errors.New("QEMU has aborted the copy job")
		case info.Status == "concluded" && info.Error != "":
			return errors.New(info.Error)
		case info.Status == "concluded" && command == "blockdev-mirror" && !completing:
			return errors.New("QEMU has aborted the copy job") // e.g. the target has another size
		case info.Status == "concluded":
			return d.execute(ctx, "job-dismiss", qmpObject{"id": d.relocationJobID()})
		case info.Status == "ready" && !completing:
			progress(info.Total, info.Total)
			if err := d.execute(ctx, "block-job-cancel", qmpObject{"device": d.relocationJobID()}); err != nil { // the copy is complete
				return err
			}
			completing = true
		case !completing:
			progress(info.Done, info.Total)
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// fileNodes returns the blockdev-add options of the file and format nodes for path, matching those
// on the command line. If copying is set, the nodes ignore flushes, so that checkpoint pauses do
// not wait for the new file.
func (d BlockDevice) fileNodes(n BlockNodeNames, path, format string, copying bool) []qmpObject {
	file := disk.ProtocolNode(path)
	file["node-name"], file["aio"] = n.File, "threads"
	base := qmpObject{"driver": format, "node-name": n.Format, "file": n.File, "detect-zeroes": "unmap"}
	if d.Preallocated {
		delete(base, "detect-zeroes")
	}
	for _, o := range []qmpObject{file, base} {
		d.withCommonOptions(o)
		o["cache"] = qmpObject{"direct": disk.IsDevice(path), "no-flush": copying}
	}
	return []qmpObject{file, base}
}

// withCommonOptions adds the options that all nodes of a disk share, and returns options.
func (d BlockDevice) withCommonOptions(options qmpObject) qmpObject {
	options["cache"], options["discard"] = qmpObject{"direct": false, "no-flush": false}, "unmap"
	if d.Preallocated {
		options["discard"] = "ignore"
	}
	return options
}

// throttleWrites limits the guest's writes to the disk to rate operations per second, each of at
// most dirtyChunk bytes. A rate of 0 removes that limit.
func (d BlockDevice) throttleWrites(ctx context.Context, rate int64) error {
	if d.ThrottleID == "" {
		return nil
	}
	throttle := ioThrottleArguments(d.Limits, d.ThrottleID)
	throttle["iops_wr"] = rate
	if rate != 0 {
		throttle["iops_size"] = dirtyChunk // a larger write counts as several
	}
	if err := d.execute(ctx, "block_set_io_throttle", throttle); err != nil {
		return fmt.Errorf("throttle the guest's writes to a disk: %w", err)
	}
	return nil
}

// jobInfo is an entry of query-jobs.
type jobInfo struct {
	ID     string `json:"id"`
	Status string `json:"status"`
	Done   int64  `json:"current-progress"`
	Total  int64  `json:"total-progress"`
	Error  string `json:"error"`
}

// relocationJob returns the disk's relocation job, or nil if there is none.
func (d BlockDevice) relocationJob(ctx context.Context) (*jobInfo, error) {
	return d.findJob(ctx, d.relocationJobID())
}

func (d BlockDevice) findJob(ctx context.Context, id string) (*jobInfo, error) {
	var jobs []jobInfo
	if err := d.Monitor.Execute(ctx, "query-jobs", qmpObject{}, &jobs); err != nil {
		return nil, fmt.Errorf("query the progress of a disk copy: %w", err)
	}
	if i := slices.IndexFunc(jobs, func(j jobInfo) bool { return j.ID == id }); i >= 0 {
		return &jobs[i], nil
	}
	return nil, nil
}
