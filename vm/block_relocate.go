package vm

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/wait"
)

// StartRelocation starts to move a disk to an existing empty image of the same size, while the
// guest runs; see BlockDevice.StartRelocation.
func (m *Machine) StartRelocation(ctx context.Context, diskIndex int, to DiskFile, progress func(done, total int64)) error {
	return m.blockDevice(diskIndex).StartRelocation(ctx, to.Path, to.Format, progress)
}

// StartRelocationByCopy is like StartRelocation, but copyImage creates the new image; see
// BlockDevice.StartRelocationByCopy.
func (m *Machine) StartRelocationByCopy(ctx context.Context, diskIndex int, to DiskFile, copyImage func() (int64, error)) error {
	return m.blockDevice(diskIndex).StartRelocationByCopy(ctx, to.Path, to.Format, copyImage)
}

// FinishRelocationCopy copies the data that StartRelocation left to the disk's new image. The guest
// must be paused. The old and the new image then durably hold the same content until the guest
// resumes.
func (m *Machine) FinishRelocationCopy(ctx context.Context, diskIndex int) error {
	return m.blockDevice(diskIndex).FinishRelocationCopy(ctx)
}

// CommitOrAbortRelocation completes or rolls back the move of a disk to another image file.
// wantedPath is the image that the caller has durably recorded for the disk; a paused guest is
// switched to that image. current is the image in use, and is set even if the cleanup fails. Its
// path is empty if the image in use is unknown.
func (m *Machine) CommitOrAbortRelocation(ctx context.Context, diskIndex int, wantedPath string) (current DiskFile, err error) {
	err = m.writeThrough.withLock(ctx, func() (err error) {
		current.Path, current.Format, err = m.blockDevice(diskIndex).CommitOrAbortRelocation(ctx, wantedPath)
		return err
	})

	// Not earlier, because QEMU opens the new image again as it switches. It may have switched although ctx has ended.
	m.ensureWriteThrough(context.WithoutCancel(ctx))
	return current, err
}

// relocationJobID and sourceNode name the job and the temporary read-only node that copy the disk
// to another image file.
func (d BlockDevice) relocationJobID() string { return fmt.Sprintf("move%d", d.SlotNumber) }

func (d BlockDevice) sourceNode() string { return fmt.Sprintf("from%d", d.SlotNumber) }

const relocationBitmap = "moved" // name of the dirty bitmap of guest writes that still have to be copied to the new file

// Intervals for polling QEMU: copyPollInterval while the guest runs, fastPollInterval when it may
// be paused.
const (
	copyPollInterval = 20 * time.Millisecond
	fastPollInterval = time.Millisecond
)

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
		if !wait.Sleep(ctx, pollInterval) {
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
	base := qmpObject{"driver": format, "node-name": n.Format, "file": n.File}
	if d.DetectsZeroes || (copying && !d.Preallocated) {
		base["detect-zeroes"] = "unmap"
	}
	for _, o := range []qmpObject{file, base} {
		d.withCommonOptions(o)
		o["cache"] = qmpObject{"direct": disk.IsDevice(path), "no-flush": copying}
	}
	return []qmpObject{file, base}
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

// relocationJob returns the disk's relocation job, or nil if there is none.
func (d BlockDevice) relocationJob(ctx context.Context) (*jobInfo, error) {
	return d.findJob(ctx, d.relocationJobID())
}

// When a disk is relocated to another file, each copy pass copies what the guest wrote during the
// previous pass. That never converges if the guest writes as fast as the disk is copied. Each pass
// that fails to halve the remaining data therefore throttles the guest's writes further.

const (
	dirtyChunk   = 64 << 10 // granularity of the dirty bitmaps
	maxFinalCopy = 2 << 20  // most bytes to copy in the final pass, while the guest is paused
	minWriteRate = 16       // floor of the throttle, in writes per second
)

// writeThrottle is the number of writes per second that the guest is allowed; 0 means unlimited.
type writeThrottle int64

// afterPass returns the throttle for the next pass, given the bytes copied in the last pass, the
// bytes the guest wrote meanwhile and the duration of the pass.
func (p writeThrottle) afterPass(copied, written int64, took time.Duration) writeThrottle {
	if written <= maxFinalCopy || 2*written <= copied {
		return p
	}
	rate := writeThrottle(float64(copied/dirtyChunk) / max(took.Seconds(), 0.001) / 2)
	if p != 0 {
		rate = min(rate, p/2)
	}
	return max(rate, minWriteRate)
}

// CommitOrAbortRelocation completes or rolls back the move of the disk to another image file, even
// one that was interrupted. If the guest is paused and QEMU has the image at wantedPath open, the
// disk switches to that image; otherwise the disk keeps its image.
//
// currentPath and format describe the image in use, and are empty if that is unknown. An error that
// comes with a nonempty currentPath concerns only the cleanup, such as closing the other image.
func (d BlockDevice) CommitOrAbortRelocation(ctx context.Context, wantedPath string) (currentPath, format string, err error) {
	defer d.images.release(ctx, d, heldForRelocation)
	if err := d.cancelJob(ctx, d.relocationJobID()); err != nil {
		return "", "", err
	}
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return "", "", err
	}
	used, unused := activeNodes(graph, d.SlotNumber)
	if graph[used.File].File != wantedPath && graph[unused.File].File == wantedPath && graph[unused.Format].Name != "" {
		if used, unused, err = d.pivot(ctx, reopenParent(graph, d.SlotNumber), used, unused); used.Top == "" {
			return "", "", err
		}
	}
	err = errors.Join(err, d.removeUnused(ctx, graph, used, unused), d.throttleWrites(ctx, 0))
	return graph[used.File].File, graph[used.Format].Driver, err
}

// pivot switches the disk to the block nodes of another image file, unless the guest is running. It
// returns the nodes that are in use and unused afterwards, or zero values if that is unknown.
func (d BlockDevice) pivot(ctx context.Context, parent string, from, to BlockNodeNames) (used, unused BlockNodeNames, err error) {
	var guest struct {
		Running bool `json:"running"`
	}
	if err := d.Monitor.Execute(ctx, "query-status", qmpObject{}, &guest); err != nil {
		return used, unused, fmt.Errorf("check whether the guest is paused: %w", err)
	}
	if guest.Running {
		return from, to, nil
	}
	// Remove the NBD exports of the old file and recreate them below, so that a running resync does
	// not keep reading that file.
	exports, err := d.unexport(ctx, from)
	if err != nil {
		return used, unused, err
	}
	if d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode(parent, to.Format)}}) == nil {
		used, unused = to, from
	} else {
		graph, err := queryBlockNodes(ctx, d.Monitor)
		if err != nil {
			return used, unused, err
		}
		used, unused = activeNodes(graph, d.SlotNumber)
	}
	for _, id := range exports {
		export := qmpObject{"type": "nbd", "id": id, "node-name": used.Format, "name": d.Name, "writable": false}
		if exportErr := d.execute(ctx, "block-export-add", export); exportErr != nil {
			err = errors.Join(err, fmt.Errorf("export a relocated disk: %w", exportErr))
		}
	}
	return used, unused, err
}

// unexport removes the exports of a disk's format node and returns their IDs.
func (d BlockDevice) unexport(ctx context.Context, nodes BlockNodeNames) (ids []string, err error) {
	return d.removeExports(ctx, func(_, node string) bool { return node == nodes.Format })
}

// removeUnused cleans up after a disk relocation: it removes the dirty bitmap and the block nodes
// of the image file that the disk does not use.
func (d BlockDevice) removeUnused(ctx context.Context, graph map[string]blockNodeInfo, used, unused BlockNodeNames) error {
	for _, bitmap := range graph[used.Format].Bitmaps {
		if bitmap.Name != relocationBitmap {
			continue
		}
		if err := d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": used.Format, "name": relocationBitmap}); err != nil {
			return fmt.Errorf("remove the dirty bitmap of a disk: %w", err)
		}
	}
	if _, err := d.unexport(ctx, unused); err != nil {
		return err
	}
	for _, name := range []string{d.sourceNode(), unused.Format, unused.File} {
		if _, ok := graph[name]; !ok {
			continue
		}
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return fmt.Errorf("close %s: %w", graph[name].path(), err)
		}
	}
	return nil
}
