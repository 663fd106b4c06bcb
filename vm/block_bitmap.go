package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/vm/qmp"
)

// DiskWriteTracker controls the two ways in which QEMU records a guest's disk writes for a later
// resync. Dirty bitmaps are lost when QEMU exits. The activity log filter is a block node that
// reports writes to the agent, which stores them in a DRBD-style activity log that survives a
// crash.
type DiskWriteTracker struct {
	Monitor           qmp.Executor
	Disks             []BlockDevice
	ActivityLogSocket string // the agent's NBD server, with one export per disk
	NBDSocket         string // QEMU's NBD server
}

// writtenPrefix starts the name of each dirty bitmap that DiskWriteTracker adds to a disk.
// Together, those bitmaps cover every write since the oldest of them was added.
const writtenPrefix = "written-"

// RotateBitmaps adds an empty dirty bitmap to every disk and returns its name. QEMU drains
// in-flight writes first. Every write that is missing from the new bitmap has therefore already
// been sent to the replica.
func (t *DiskWriteTracker) RotateBitmaps(ctx context.Context) (name string, err error) {
	name = writtenPrefix + rand.Text()
	actions := []qmpObject{}
	for _, d := range t.Disks {
		bitmap := qmpObject{"node": InitialBlockNodes(d.SlotNumber).Top, "name": name, "granularity": dirtyChunk}
		actions = append(actions, qmpObject{"type": "block-dirty-bitmap-add", "data": bitmap})
	}
	if err := t.Monitor.Execute(ctx, "transaction", qmpObject{"actions": actions}, nil); err != nil {
		return "", fmt.Errorf("add dirty bitmaps to the disks: %w", err)
	}
	return name, nil
}

// DropBitmaps removes all of the tracker's bitmaps except keep, a name returned by RotateBitmaps.
func (t *DiskWriteTracker) DropBitmaps(ctx context.Context, keep string) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		top := InitialBlockNodes(d.SlotNumber).Top
		names, _ := writtenBitmaps(graph[top])
		for _, name := range slices.DeleteFunc(names, func(name string) bool { return name == keep }) {
			if err := d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": top, "name": name}); err != nil {
				return fmt.Errorf("remove a dirty bitmap of disk %s: %w", d.Name, err)
			}
		}
	}
	return nil
}

func writtenBitmaps(top blockNodeInfo) (names []string, bytes int64) {
	for _, b := range top.Bitmaps {
		if strings.HasPrefix(b.Name, writtenPrefix) {
			names, bytes = append(names, b.Name), bytes+b.Count
		}
	}
	return names, bytes
}

// ReadBitmaps exports the recorded writes of each disk over NBD, as one merged dirty bitmap, and
// calls read for the disk. It skips disks without a bitmap. read receives the export's name, which
// is also the bitmap's name, or "" if nothing was written. Export names start with exportPrefix, so
// concurrent callers must use different prefixes.
func (t *DiskWriteTracker) ReadBitmaps(ctx context.Context, exportPrefix string, read func(disk, export string) error) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		switch names, bytes := writtenBitmaps(graph[InitialBlockNodes(d.SlotNumber).Top]); {
		case len(names) == 0:
		case bytes == 0:
			err = read(d.Name, "")
		default:
			err = t.readBitmap(ctx, d, fmt.Sprint(exportPrefix, d.SlotNumber), names, read)
		}
		if err != nil {
			return fmt.Errorf("read the dirty bitmap of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

// readBitmap merges the bitmaps into a disabled copy and exports the copy, because QEMU does not
// export a bitmap that is still recording.
func (t *DiskWriteTracker) readBitmap(ctx context.Context, d BlockDevice, name string, from []string, read func(disk, export string) error) (err error) {
	top := InitialBlockNodes(d.SlotNumber).Top
	remove := func() error {
		_, err := d.removeExports(ctx, func(id, _ string) bool { return id == name })
		if err == nil {
			err = d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": top, "name": name})
		}
		return err
	}
	add := qmpObject{"node": top, "name": name, "granularity": dirtyChunk, "disabled": true}
	if d.execute(ctx, "block-dirty-bitmap-add", add) != nil { // an earlier agent may have left a bitmap of this name
		if err := errors.Join(remove(), d.execute(ctx, "block-dirty-bitmap-add", add)); err != nil {
			return err
		}
	}
	defer func() { err = errors.Join(err, remove()) }()
	if err := d.execute(ctx, "block-dirty-bitmap-merge", qmpObject{"node": top, "target": name, "bitmaps": from}); err != nil {
		return err
	}
	if err := d.ensureNBDServer(ctx, t.NBDSocket); err != nil {
		return err
	}
	if err := d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": name, "node-name": top, "name": name, "bitmaps": []string{name}}); err != nil {
		return err
	}
	return read(d.Name, name)
}

// ensureNBDServer starts QEMU's NBD server unless it is already running.
func (d BlockDevice) ensureNBDServer(ctx context.Context, socket string) error {
	err := d.execute(ctx, "nbd-server-start", qmpObject{"addr": qmpObject{"type": "unix", "data": qmpObject{"path": socket}}})
	if err != nil && strings.Contains(err.Error(), "already running") {
		return nil
	}
	return err
}
