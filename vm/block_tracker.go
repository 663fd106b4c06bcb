package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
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

// DiskWriteTracker returns a DiskWriteTracker for the machine's local disks. It does not contact QEMU.
func (m *Machine) DiskWriteTracker(activityLogSocket, nbdSocket string) *DiskWriteTracker {
	return m.writeTrackerOn(lazyMonitor{m}, activityLogSocket, nbdSocket)
}

func (m *Machine) writeTrackerOn(monitor qmp.Executor, activityLogSocket, nbdSocket string) *DiskWriteTracker {
	t := &DiskWriteTracker{Monitor: monitor, ActivityLogSocket: activityLogSocket, NBDSocket: nbdSocket, Disks: m.localDevices()}
	for i := range t.Disks {
		t.Disks[i].Monitor = monitor
	}
	return t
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

// WithCachedImages exports each image that QEMU writes through the page cache, and passes the export's name
// to use. The export bypasses the image's format, so a flush of it is a plain fdatasync.
func (t *DiskWriteTracker) WithCachedImages(ctx context.Context, use func(disk, export string) error) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		used, _ := activeNodes(graph, d.SlotNumber)
		if node := graph[used.File]; node.Name == "" || node.Cache.Direct || node.Driver == "rbd" {
			continue
		}
		name := fmt.Sprint("flush", d.SlotNumber)
		remove := func() error {
			_, err := d.removeExports(ctx, func(id, _ string) bool { return id == name })
			return err
		}
		if err := errors.Join(remove(), d.ensureNBDServer(ctx, t.NBDSocket)); err != nil { // an earlier attempt may have left the export
			return err
		}
		if err := d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": name, "node-name": used.File, "name": name}); err != nil {
			return err
		}
		if err := errors.Join(use(d.Name, name), remove()); err != nil {
			return err
		}
	}
	return nil
}

// The activity log records which disk ranges may have been written, so that a resync after a crash
// compares only those. QEMU feeds the log through a copy-before-write filter. Every range starts
// out locked: before the first write to a cluster, the filter sends the old data to the agent,
// which discards the data and stores one bit. The agent unlocks a range by discarding it through
// the snapshot-access node. Writes to an unlocked range bypass the agent.
//
//	mirror job's source -> intent (copy-before-write) -> low
//	                       |  `-> log (NBD client of the agent)
//	                unlock (snapshot-access, exported)
//
// QEMU cannot lock a range again. To shrink the set of unlocked ranges, the agent therefore
// replaces the whole filter.

// ActivityLogReconnectSeconds is how long a guest write waits for an unreachable agent to record it
// in the activity log. After that time QEMU lets all writes pass unrecorded. That is safe because
// the guard deletes the log sooner, so no resync relies on an incomplete log.
const ActivityLogReconnectSeconds = 4

// ErrNoActivityLogFilter means that the activity log filter can never be installed in this QEMU
// process.
var ErrNoActivityLogFilter = errors.New("QEMU lacks the copy-before-write filter")

func (d BlockDevice) intentPrefix() string { return fmt.Sprintf("intent%d-", d.SlotNumber) }

func (d BlockDevice) logPrefix() string { return fmt.Sprintf("log%d-", d.SlotNumber) }

func (d BlockDevice) unlockNode() string { return fmt.Sprintf("unlock%d", d.SlotNumber) }

// InstallActivityLogFilters gives every disk a new activity log filter: a block node that reports
// the first write to each range to the agent. It waits for in-flight writes that went through the
// previous filters. It returns one NBD export per disk. Discarding a range on that export tells the
// filter not to report writes to the range.
func (t *DiskWriteTracker) InstallActivityLogFilters(ctx context.Context) (unlockExports []string, err error) {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return nil, err
	}
	suffix := rand.Text()[:8]
	inserted := false
	defer func() {
		for _, d := range t.Disks {
			if !inserted { // delete the new nodes, or each failed attempt would leak two; errors about missing or busy nodes are harmless
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.intentPrefix() + suffix})
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.logPrefix() + suffix})
			}
		}
	}()
	var options []qmpObject
	for _, d := range t.Disks {
		if graph[InitialBlockNodes(d.SlotNumber).BelowFilter].Name == "" {
			return nil, fmt.Errorf("%w: the guest was started by an earlier version of vmctl", ErrNoActivityLogFilter)
		}
		if err := errors.Join(d.removeUnlock(ctx, graph), t.addFilter(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("add the activity log filter of disk %s: %w", d.Name, err)
		}
		options = append(options, d.rawNode(d.mirrorSource(graph), d.intentPrefix()+suffix))
	}
	if err := t.Monitor.Execute(ctx, "blockdev-reopen", qmpObject{"options": options}, nil); err != nil {
		return nil, fmt.Errorf("insert the activity log filters: %w", err)
	}
	inserted = true
	for _, d := range t.Disks {
		if err := errors.Join(d.removeFilters(ctx, graph), t.addUnlock(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("replace the activity log filter of disk %s: %w", d.Name, err)
		}
		unlockExports = append(unlockExports, d.unlockNode())
	}
	return unlockExports, nil
}

func (t *DiskWriteTracker) addFilter(ctx context.Context, d BlockDevice, suffix string) error {
	err := d.execute(ctx, "blockdev-add", qmpObject{
		"driver": "nbd", "node-name": d.logPrefix() + suffix, "export": d.Name, "reconnect-delay": ActivityLogReconnectSeconds,
		"server": qmpObject{"type": "unix", "path": t.ActivityLogSocket}, "discard": "ignore",
	})
	if err != nil {
		return err
	}
	err = d.execute(ctx, "blockdev-add", d.withCommonOptions(qmpObject{
		"driver": "copy-before-write", "node-name": d.intentPrefix() + suffix, "file": InitialBlockNodes(d.SlotNumber).BelowFilter,
		"target": d.logPrefix() + suffix, "on-cbw-error": "break-snapshot",
	}))
	return wrapUnsupported(err)
}

func (t *DiskWriteTracker) addUnlock(ctx context.Context, d BlockDevice, suffix string) error {
	node := qmpObject{"driver": "snapshot-access", "node-name": d.unlockNode(), "file": d.intentPrefix() + suffix, "discard": "unmap"}
	err := d.execute(ctx, "blockdev-add", node)
	if err != nil {
		return wrapUnsupported(err)
	}
	if err := d.ensureNBDServer(ctx, t.NBDSocket); err != nil {
		return err
	}
	export := qmpObject{"type": "nbd", "id": d.unlockNode(), "node-name": d.unlockNode(), "name": d.unlockNode(), "writable": true}
	return d.execute(ctx, "block-export-add", export)
}

// wrapUnsupported wraps err in ErrNoActivityLogFilter if QEMU was built without the driver or
// option, as on RHEL.
func wrapUnsupported(err error) error {
	refusals := []string{"is not whitelisted", "does not accept value", "is unexpected"}
	if err != nil && slices.ContainsFunc(refusals, func(text string) bool { return strings.Contains(err.Error(), text) }) {
		return fmt.Errorf("%w: %w", ErrNoActivityLogFilter, err)
	}
	return err
}

// RemoveActivityLogFilters removes all activity log filters, including those left by an earlier
// agent.
func (t *DiskWriteTracker) RemoveActivityLogFilters(ctx context.Context) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		if err := d.removeActivityLogFilter(ctx, graph); err != nil {
			return fmt.Errorf("remove the activity log filter of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

func (d BlockDevice) removeActivityLogFilter(ctx context.Context, graph map[string]blockNodeInfo) error {
	if len(nodesWithPrefix(graph, d.logPrefix())) == 0 {
		return nil
	}
	if err := d.removeUnlock(ctx, graph); err != nil {
		return err
	}
	unfiltered := d.rawNode(d.mirrorSource(graph), InitialBlockNodes(d.SlotNumber).BelowFilter)
	if err := d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{unfiltered}}); err != nil {
		return err
	}
	return d.removeFilters(ctx, graph)
}

func (d BlockDevice) removeUnlock(ctx context.Context, graph map[string]blockNodeInfo) error {
	if graph[d.unlockNode()].Name == "" {
		return nil
	}
	if _, err := d.removeExports(ctx, func(id, _ string) bool { return id == d.unlockNode() }); err != nil {
		return err
	}
	return d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.unlockNode()})
}

// removeFilters deletes the disk's activity log filters, and their NBD client nodes, that are
// listed in graph. None of them may still be in use.
func (d BlockDevice) removeFilters(ctx context.Context, graph map[string]blockNodeInfo) error {
	for _, name := range slices.Concat(nodesWithPrefix(graph, d.intentPrefix()), nodesWithPrefix(graph, d.logPrefix())) {
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return err
		}
	}
	return nil
}

func nodesWithPrefix(graph map[string]blockNodeInfo, prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(graph)), func(name string) bool { return !strings.HasPrefix(name, prefix) })
}
