package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
)

// A view is a point-in-time image of a disk that the guest keeps writing to (QEMU's "image
// fleecing"). Data is copied to a scratch file before the guest overwrites it:
//
//	device -> low -> c (copy-before-write) -> d -> f
//	                 `-> o (old data of d) -> s (scratch file)
//	reader -> v (snapshot-access) -> c
//
// A slow or full scratch file breaks the view rather than the guest's write.

// PointInTimeReadSize is the largest read from a point-in-time view of a disk (QEMU's snapshot-access
// node), and the required alignment. It avoids a bug in QEMU before 8.0: a read of several clusters
// returns the live data if the guest has overwritten the first cluster but not all of them. Because
// of the same bug, callers must not query a view for holes.
const PointInTimeReadSize = 64 << 10

// PointInTimeNBDExports holds the NBD export names for reading a snapshot of one disk of a running
// guest. Snapshot is the disk as it was at the snapshot, and Live is the disk as it is now. OverwrittenData is the
// scratch file to which QEMU copies data before the guest overwrites it. To find the snapshot's
// allocated clusters, query Live first and then OverwrittenData; each such cluster is allocated in at least one
// of them.
type PointInTimeNBDExports struct {
	Snapshot, Live, OverwrittenData string
	// ChangedBlocks is the export with the dirty bitmap named ChangedBlocksBitmapName, which marks what the guest
	// may have written since an earlier snapshot. ChangedBlocks is empty if those writes are unknown.
	ChangedBlocks string
}

// ChangedBlocksBitmapName is the name of the dirty bitmap in the export PointInTimeNBDExports.ChangedBlocks.
const ChangedBlocksBitmapName = "changes"

// sincePrefix starts the name of each bitmap that records the guest's writes since a point-in-time
// view began.
const sincePrefix = "since-"

// cbwTimeoutSeconds is how long a guest write waits for the old data to be copied. QEMU before 9.1
// supports at most 4.
const cbwTimeoutSeconds = 3

func (d BlockDevice) cbwNode() string { return fmt.Sprintf("c%d", d.SlotNumber) }

func (d BlockDevice) oldDataNode() string { return fmt.Sprintf("o%d", d.SlotNumber) }

func (d BlockDevice) scratchNode() string { return fmt.Sprintf("s%d", d.SlotNumber) }

func (d BlockDevice) viewNode() string { return fmt.Sprintf("v%d", d.SlotNumber) }

func (d BlockDevice) viewExports() PointInTimeNBDExports {
	n := d.SlotNumber
	return PointInTimeNBDExports{fmt.Sprintf("view%d", n), fmt.Sprintf("now%d", n), fmt.Sprintf("old%d", n), fmt.Sprintf("changed%d", n)}
}

// isViewExport reports whether id is one of the names that viewExports returns.
func isViewExport(id string) bool {
	return slices.Contains([]string{"view", "now", "old", "changed"}, strings.TrimRight(id, "0123456789"))
}

// errNoViews means that QEMU's driver whitelist excludes the block drivers that a point-in-time
// view needs.
var errNoViews = errors.New("QEMU on this host cannot capture the disks of a running guest " +
	"(the builds of RHEL, Alma and Rocky lack the copy-before-write driver): shut the guest down first")

// prepareView adds an inactive copy-before-write filter for the disk to QEMU, with a new, empty
// scratch file as its target.
func (d BlockDevice) prepareView(ctx context.Context, tool disk.QEMUImg, scratch string) error {
	d.images.hold(d, heldForView)
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	if err := tool.Create(ctx, disk.CreateOptions{Path: scratch, Format: "raw", Size: graph[used.Top].Image.Size}); err != nil {
		return err
	}
	for _, add := range []qmpObject{
		{"driver": "file", "node-name": d.scratchNode(), "filename": scratch, "aio": "threads", "discard": "unmap"},
		{"driver": "raw", "node-name": d.oldDataNode(), "file": d.scratchNode(), "discard": "unmap"},
		{
			"driver": "copy-before-write", "node-name": d.cbwNode(), "file": used.Format, "target": d.oldDataNode(),
			"on-cbw-error": "break-snapshot", "cbw-timeout": cbwTimeoutSeconds, "discard": "unmap",
		},
	} {
		err := d.execute(ctx, "blockdev-add", add)
		var refused *qmp.Error
		if errors.As(err, &refused) && strings.Contains(refused.Description, "is not whitelisted") {
			return fmt.Errorf("%w (%w)", errNoViews, err)
		}
		if err != nil {
			return fmt.Errorf("set up copy-before-write to %s: %w", scratch, err)
		}
	}
	return nil
}

// PointInTimeViews takes temporary snapshots, called views, of all disks of a running guest. It
// uses QEMU's copy-before-write filter ("image fleecing").
type PointInTimeViews []BlockDevice

// CreateScratchNodes creates the scratch files and block nodes of the point-in-time views.
// scratchDir is an existing empty directory. The caller must call RemoveAll, even after an error.
func (v PointInTimeViews) CreateScratchNodes(ctx context.Context, tool disk.QEMUImg, scratchDir string) error {
	for _, d := range v {
		if err := d.prepareView(ctx, tool, filepath.Join(scratchDir, d.Name)); err != nil {
			return err
		}
	}
	return nil
}

// ActivateAtomically inserts the copy-before-write filters of all disks in one step, so that the
// disks' snapshots show the same point in time. It also starts to record the guest's writes in
// dirty bitmaps named after viewName.
func (v PointInTimeViews) ActivateAtomically(ctx context.Context, viewName string) error {
	if len(v) == 0 {
		return nil
	}
	graph, err := queryBlockNodes(ctx, v[0].Monitor)
	if err != nil {
		return err
	}
	var options []qmpObject
	for _, d := range v {
		options = append(options, d.rawNode(reopenParent(graph, d.SlotNumber), d.cbwNode()))
	}
	if err := v[0].execute(ctx, "blockdev-reopen", qmpObject{"options": options}); err != nil {
		return fmt.Errorf("insert the copy-before-write filters: %w", err)
	}
	var actions []qmpObject
	for _, d := range v { // use the top node, which stays in place when the disk moves to another file
		bitmap := qmpObject{"node": InitialBlockNodes(d.SlotNumber).Top, "name": sincePrefix + viewName, "granularity": dirtyChunk}
		actions = append(actions, qmpObject{"type": "block-dirty-bitmap-add", "data": bitmap})
	}
	if err := v[0].execute(ctx, "transaction", qmpObject{"actions": actions}); err != nil {
		return fmt.Errorf("add dirty bitmaps to the disks: %w", err)
	}
	return nil
}

// IncrementalBases returns the names of the earlier point-in-time views on which an incremental
// snapshot can be based. A view qualifies if every disk still has a dirty bitmap of the writes
// since that view. The view with the fewest such writes comes first.
func (v PointInTimeViews) IncrementalBases(ctx context.Context) (viewNames []string, err error) {
	if len(v) == 0 {
		return nil, nil
	}
	graph, err := queryBlockNodes(ctx, v[0].Monitor)
	if err != nil {
		return nil, err
	}
	written, diskCount := map[string]int64{}, map[string]int{}
	for _, d := range v {
		for _, b := range graph[InitialBlockNodes(d.SlotNumber).Top].Bitmaps {
			if name, ok := strings.CutPrefix(b.Name, sincePrefix); ok {
				written[name] += b.Count
				diskCount[name]++
			}
		}
	}
	for name := range written {
		if diskCount[name] == len(v) {
			viewNames = append(viewNames, name)
		}
	}
	slices.SortFunc(viewNames, func(a, b string) int { return cmp.Or(cmp.Compare(written[a], written[b]), cmp.Compare(a, b)) })
	return viewNames, nil
}

// DropBitmaps removes the dirty bitmaps that record writes since earlier point-in-time views. drop
// selects the views by name.
func (v PointInTimeViews) DropBitmaps(ctx context.Context, drop func(name string) bool) error {
	for _, d := range v {
		graph, err := queryBlockNodes(ctx, d.Monitor)
		if err != nil {
			return err
		}
		top := InitialBlockNodes(d.SlotNumber).Top
		for _, b := range graph[top].Bitmaps {
			name, ok := strings.CutPrefix(b.Name, sincePrefix)
			if !ok || !drop(name) {
				continue
			}
			if err := d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": top, "name": b.Name}); err != nil {
				return fmt.Errorf("remove the dirty bitmap of a disk: %w", err)
			}
		}
	}
	return nil
}

// ExportOverNBD exports the point-in-time view of a disk on QEMU's NBD server at nbdSocket. If
// baseView names an earlier view, a bitmap of the writes since that view is exported too.
// It may be called again for the same view.
func (v PointInTimeViews) ExportOverNBD(ctx context.Context, diskIndex int, nbdSocket, baseView string) (PointInTimeNBDExports, error) {
	names := v[diskIndex].viewExports()
	if baseView == "" {
		names.ChangedBlocks = ""
	}
	return names, v[diskIndex].exportView(ctx, nbdSocket, names, baseView)
}

// RemoveAll removes the point-in-time views of all disks, including those left by an earlier agent.
// The guest may be running.
func (v PointInTimeViews) RemoveAll(ctx context.Context) (err error) {
	for _, d := range v {
		err = errors.Join(err, d.endView(ctx))
	}
	return err
}

func (d BlockDevice) exportView(ctx context.Context, socket string, names PointInTimeNBDExports, earlier string) error {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	if graph[d.viewNode()].Name == "" {
		node := qmpObject{"driver": "snapshot-access", "node-name": d.viewNode(), "file": d.cbwNode(), "read-only": true}
		if err := d.execute(ctx, "blockdev-add", node); err != nil {
			return fmt.Errorf("open the point-in-time view of a disk: %w", err)
		}
	}
	if err := d.ensureNBDServer(ctx, socket); err != nil {
		return fmt.Errorf("export the point-in-time view of a disk: %w", err)
	}
	nodeByExport := map[string]string{names.Snapshot: d.viewNode(), names.Live: used.Format, names.OverwrittenData: d.oldDataNode()}
	if names.ChangedBlocks != "" {
		top := InitialBlockNodes(d.SlotNumber).Top
		nodeByExport[names.ChangedBlocks] = top
		if !graph[top].hasBitmap(ChangedBlocksBitmapName) {
			if err := d.copyBitmap(ctx, top, sincePrefix+earlier); err != nil {
				return err
			}
		}
	}
	for name, node := range nodeByExport {
		export := qmpObject{"type": "nbd", "id": name, "node-name": node, "name": name, "writable": false}
		if name == names.ChangedBlocks {
			export["bitmaps"] = []string{ChangedBlocksBitmapName}
		}
		if err := d.execute(ctx, "block-export-add", export); err != nil && !strings.Contains(err.Error(), "already in use") {
			return fmt.Errorf("export the point-in-time view of a disk: %w", err)
		}
	}
	return nil
}

// copyBitmap copies the dirty bitmap named from to a disabled bitmap named ChangedBlocksBitmapName, because
// QEMU does not export a bitmap that is still recording.
func (d BlockDevice) copyBitmap(ctx context.Context, node, from string) error {
	err := d.execute(ctx, "block-dirty-bitmap-add", qmpObject{"node": node, "name": ChangedBlocksBitmapName, "granularity": dirtyChunk, "disabled": true})
	if err == nil {
		err = d.execute(ctx, "block-dirty-bitmap-merge", qmpObject{"node": node, "target": ChangedBlocksBitmapName, "bitmaps": []string{from}})
	}
	if err != nil {
		return fmt.Errorf("copy the dirty bitmap of a disk: %w", err)
	}
	return nil
}

func (d BlockDevice) endView(ctx context.Context) error {
	defer d.images.release(ctx, d, heldForView)
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil || graph[d.scratchNode()].Name == "" {
		return err
	}
	names := d.viewExports()
	if _, err := d.removeExports(ctx, func(id, _ string) bool {
		return id == names.Snapshot || id == names.Live || id == names.OverwrittenData || id == names.ChangedBlocks
	}); err != nil {
		return err
	}
	if graph[d.viewNode()].Name != "" {
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.viewNode()}); err != nil {
			return fmt.Errorf("remove the point-in-time view of a disk: %w", err)
		}
	}
	top := InitialBlockNodes(d.SlotNumber).Top
	if graph[top].hasBitmap(ChangedBlocksBitmapName) {
		if err := d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": top, "name": ChangedBlocksBitmapName}); err != nil {
			return fmt.Errorf("remove the point-in-time view of a disk: %w", err)
		}
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	// Take the copy-before-write filter out of the disk's chain. This is a no-op if the filter was
	// never inserted.
	if err := d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode(reopenParent(graph, d.SlotNumber), used.Format)}}); err != nil {
		return fmt.Errorf("remove the point-in-time view of a disk: %w", err)
	}
	for _, name := range []string{d.cbwNode(), d.oldDataNode(), d.scratchNode()} {
		if graph[name].Name == "" {
			continue
		}
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return fmt.Errorf("remove the point-in-time view of a disk: %w", err)
		}
	}
	return nil
}

// PointInTimeViews returns the running machine's disks as a PointInTimeViews, which takes temporary
// snapshots of them.
func (m *Machine) PointInTimeViews() (views PointInTimeViews) {
	for i := range m.Spec().Disks {
		views = append(views, m.blockDevice(i))
	}
	return views
}
