package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/vm/scratch"
	"vmctl/vm/wait"
)

// A view is a point-in-time image of a disk that the guest keeps writing to (QEMU's "image
// fleecing"). A backup job copies each cluster to the scratch server before the guest overwrites it:
//
//	device -> low -> c (the backup job's filter) -> d -> f
//	                 `-> o -> the mirror job's filter -> n (null-co)
//	                          `-> s (NBD client of the scratch server)
//
// A backup job fails the guest's write if its target fails, whereas a mirror job only pauses. The backup
// job therefore writes to a node that cannot fail, and a mirror job passes the data on.
//
// RHEL's QEMU lets only its own jobs open the filters, and has the other drivers on its whitelist.

// PointInTimeNBDExports holds the names of QEMU's NBD exports for reading a snapshot of one disk of a
// running guest.
type PointInTimeNBDExports struct {
	// Live is the disk as it is now. The snapshot is what a reader finds there, overlaid with what it finds
	// afterwards in scratch.SavedExport.
	Live string
	// ChangedBlocks is the export with the dirty bitmap named ChangedBlocksBitmapName, which marks what the guest
	// may have written since an earlier snapshot. ChangedBlocks is empty if those writes are unknown.
	ChangedBlocks string
}

// ChangedBlocksBitmapName is the name of the dirty bitmap in the export PointInTimeNBDExports.ChangedBlocks.
const ChangedBlocksBitmapName = "changes"

// sincePrefix starts the name of each bitmap that records the guest's writes since a point-in-time
// view began.
const sincePrefix = "since-"

// scratchJobPrefix starts the ID of each mirror job to the scratch server.
const scratchJobPrefix = "scratch"

func (d BlockDevice) scratchJobID() string { return fmt.Sprint(scratchJobPrefix, d.SlotNumber) }

// backupJobPrefix starts the ID of each view's backup job.
const backupJobPrefix = "view"

func (d BlockDevice) backupJobID() string { return fmt.Sprint(backupJobPrefix, d.SlotNumber) }

func (d BlockDevice) cbwNode() string { return fmt.Sprintf("c%d", d.SlotNumber) }

func (d BlockDevice) oldDataNode() string { return fmt.Sprintf("o%d", d.SlotNumber) }

func (d BlockDevice) nullNode() string { return fmt.Sprintf("n%d", d.SlotNumber) }

func (d BlockDevice) scratchNode() string { return fmt.Sprintf("s%d", d.SlotNumber) }

func (d BlockDevice) viewExports() PointInTimeNBDExports {
	return PointInTimeNBDExports{fmt.Sprintf("now%d", d.SlotNumber), fmt.Sprintf("changed%d", d.SlotNumber)}
}

// isViewExport reports whether id is one of the names that viewExports returns.
func isViewExport(id string) bool {
	return slices.Contains([]string{"now", "changed"}, strings.TrimRight(id, "0123456789"))
}

// addScratchNodes builds the target of the disk's backup job, and connects it to the scratch server.
func (d BlockDevice) addScratchNodes(ctx context.Context, socket string, size int64) error {
	d.images.hold(d, heldForView)

	filter := fmt.Sprintf("scratch-mirror%d", d.SlotNumber)
	for _, step := range []struct {
		command string
		args    qmpObject
	}{
		// Without a reconnect-delay, a write fails at once when the server is gone.
		{"blockdev-add", qmpObject{
			"driver": "nbd", "node-name": d.scratchNode(), "export": scratch.TargetExport(d.Name), "server": qmpObject{"type": "unix", "path": socket},
		}},
		{"blockdev-add", qmpObject{"driver": "null-co", "node-name": d.nullNode(), "size": size, "read-zeroes": true}},
		// A job that ended at an error would free its bitmaps under the writes in flight.
		{"blockdev-mirror", qmpObject{
			"job-id": d.scratchJobID(), "device": d.nullNode(), "target": d.scratchNode(), "filter-node-name": filter, "sync": "none",
			"copy-mode": "write-blocking", "on-target-error": "stop", "granularity": scratch.ClusterSize, "buf-size": scratch.ClusterSize,
		}},
		// The mirror job's own nodes cannot be the target of another job.
		{"blockdev-add", qmpObject{"driver": "raw", "node-name": d.oldDataNode(), "file": filter}},
	} {
		if err := d.execute(ctx, step.command, step.args); err != nil {
			return err
		}
	}
	return d.awaitScratchJob(ctx)
}

// awaitScratchJob waits until the mirror job passes writes on.
func (d BlockDevice) awaitScratchJob(ctx context.Context) error {
	for {
		job, err := d.findJob(ctx, d.scratchJobID())
		switch {
		case err != nil:
			return err
		case job == nil:
			return errors.New("QEMU has aborted the mirror job")
		case job.Status == "ready":
			return nil
		}

		if !wait.Sleep(ctx, fastPollInterval) {
			return context.Cause(ctx)
		}
	}
}

// PointInTimeViews takes temporary snapshots, called views, of all disks of a running guest.
type PointInTimeViews []BlockDevice

// Prepare starts a scratch server on socket, with its files in the existing directory scratchDir, and
// connects QEMU to it. The caller must call RemoveAll, even after an error, and then stop the server,
// which is nil after an error and for a guest without disks.
func (v PointInTimeViews) Prepare(ctx context.Context, socket, scratchDir string) (*scratch.Server, error) {
	if len(v) == 0 {
		return nil, nil
	}

	sizes := map[string]int64{}
	for _, d := range v {
		_, size, err := queryDiskNodes(ctx, d.Monitor, d.SlotNumber)
		if err != nil {
			return nil, err
		}
		sizes[d.Name] = size[0]
	}

	server, err := scratch.Start(ctx, socket, scratch.Config{Dir: scratchDir, DiskSizes: sizes})
	if err != nil {
		return nil, err
	}
	v[0].views.set(server)

	for _, d := range v {
		if err := d.addScratchNodes(ctx, socket, sizes[d.Name]); err != nil {
			server.Stop()
			return nil, fmt.Errorf("connect disk %s to its scratch file: %w", d.Name, err)
		}
	}
	return server, nil
}

// ActivateAtomically starts the backup jobs of all disks in one step, so that the disks' snapshots
// show the same point in time. It also starts to record the guest's writes in dirty bitmaps named
// after viewName.
func (v PointInTimeViews) ActivateAtomically(ctx context.Context, viewName string) error {
	if len(v) == 0 {
		return nil
	}
	graph, err := queryBlockNodes(ctx, v[0].Monitor)
	if err != nil {
		return err
	}

	var actions []qmpObject
	for _, d := range v {
		used, _ := activeNodes(graph, d.SlotNumber)
		backup := qmpObject{"job-id": d.backupJobID(), "device": used.Format, "target": d.oldDataNode(), "sync": "none", "filter-node-name": d.cbwNode()}
		// The top node stays in place when the disk moves to another file.
		bitmap := qmpObject{"node": used.Top, "name": sincePrefix + viewName, "granularity": dirtyChunk}
		actions = append(actions, qmpObject{"type": "block-dirty-bitmap-add", "data": bitmap}, qmpObject{"type": "blockdev-backup", "data": backup})
	}
	if err := v[0].execute(ctx, "transaction", qmpObject{"actions": actions}); err != nil {
		return fmt.Errorf("start the backup jobs of the disks: %w", err)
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

// ExportOverNBD exports a disk that has a point-in-time view on QEMU's NBD server at nbdSocket. If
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
		if failed := d.endView(ctx); failed != nil {
			err = errors.Join(err, fmt.Errorf("remove the point-in-time view of disk %s: %w", d.Name, failed))
		}
	}
	return err
}

func (d BlockDevice) exportView(ctx context.Context, socket string, names PointInTimeNBDExports, earlier string) error {
	graph, err := queryBlockNodes(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := activeNodes(graph, d.SlotNumber)
	if err := d.ensureNBDServer(ctx, socket); err != nil {
		return fmt.Errorf("export the point-in-time view of a disk: %w", err)
	}
	nodeByExport := map[string]string{names.Live: used.Format}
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
		if err := d.ensureExport(ctx, export); err != nil {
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
	if _, err := d.removeExports(ctx, func(id, _ string) bool { return id == names.Live || id == names.ChangedBlocks }); err != nil {
		return err
	}
	top := InitialBlockNodes(d.SlotNumber).Top
	if graph[top].hasBitmap(ChangedBlocksBitmapName) {
		if err := d.execute(ctx, "block-dirty-bitmap-remove", qmpObject{"node": top, "name": ChangedBlocksBitmapName}); err != nil {
			return err
		}
	}
	if graph[d.nullNode()].Name == "" && graph[d.cbwNode()].Name != "" {
		if err := d.removeOwnFilter(ctx, graph); err != nil {
			return err
		}
	}

	// The backup job ends first, because QEMU crashes if it cancels a mirror job with writes in flight.
	if err := d.cancelJob(ctx, d.backupJobID()); err != nil {
		return err
	}
	if err := d.deleteNodes(ctx, graph, d.oldDataNode()); err != nil {
		return err
	}
	if err := d.cancelJob(ctx, d.scratchJobID()); err != nil {
		return err
	}
	return d.deleteNodes(ctx, graph, d.nullNode(), d.scratchNode())
}

// removeOwnFilter removes the filter of a view that release 0.5.0 has left, which opened it without a job.
func (d BlockDevice) removeOwnFilter(ctx context.Context, graph map[string]blockNodeInfo) error {
	reader := fmt.Sprintf("v%d", d.SlotNumber)
	if _, err := d.removeExports(ctx, func(_, node string) bool { return node == reader || node == d.oldDataNode() }); err != nil {
		return err
	}
	if err := d.deleteNodes(ctx, graph, reader); err != nil {
		return err
	}

	used, _ := activeNodes(graph, d.SlotNumber)
	unfiltered := d.rawNode(reopenParent(graph, d.SlotNumber), used.Format)
	if err := d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{unfiltered}}); err != nil {
		return err
	}
	return d.deleteNodes(ctx, graph, d.cbwNode())
}

// deleteNodes deletes those of the named nodes that are in graph.
func (d BlockDevice) deleteNodes(ctx context.Context, graph map[string]blockNodeInfo, names ...string) error {
	for _, name := range names {
		if graph[name].Name == "" {
			continue
		}
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return err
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
