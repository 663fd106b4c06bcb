package vm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// CommitOrAbortRelocation completes or rolls back the move of the disk to another image file, even
// one that was interrupted. If the guest is paused and QEMU has the image at wantedPath open, the
// disk switches to that image; otherwise the disk keeps its image.
//
// currentPath and format describe the image in use, and are empty if that is unknown. An error that
// comes with a nonempty currentPath concerns only the cleanup, such as closing the other image.
func (d BlockDevice) CommitOrAbortRelocation(ctx context.Context, wantedPath string) (currentPath, format string, err error) {
	defer d.images.release(ctx, d, heldForRelocation)
	if err := d.cancelRelocationJob(ctx); err != nil {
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

// removeExports removes the exports selected by match, waits until they are gone and returns their
// IDs.
func (d BlockDevice) removeExports(ctx context.Context, match func(id, node string) bool) (ids []string, err error) {
	for {
		var exports []struct {
			ID   string `json:"id"`
			Node string `json:"node-name"`
		}
		if err := d.Monitor.Execute(ctx, "query-block-exports", qmpObject{}, &exports); err != nil {
			return ids, fmt.Errorf("list the exports of a disk: %w", err)
		}
		remaining := false
		for _, e := range exports {
			if !match(e.ID, e.Node) {
				continue
			}
			if remaining = true; slices.Contains(ids, e.ID) {
				continue
			}
			if err := d.execute(ctx, "block-export-del", qmpObject{"id": e.ID, "mode": "hard"}); err != nil {
				return ids, fmt.Errorf("remove the export of a disk: %w", err)
			}
			ids = append(ids, e.ID)
		}
		if !remaining {
			return ids, nil
		}
		select {
		case <-time.After(fastPollInterval):
		case <-ctx.Done():
			return ids, context.Cause(ctx)
		}
	}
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

// cancelRelocationJob cancels the relocation's copy job, if any, and waits until it is gone.
func (d BlockDevice) cancelRelocationJob(ctx context.Context) error {
	for cancelled := false; ; {
		info, err := d.relocationJob(ctx)
		if err != nil || info == nil {
			return err
		}
		switch {
		case info.Status == "concluded":
			err = d.execute(ctx, "job-dismiss", qmpObject{"id": d.relocationJobID()})
		case !cancelled:
			err = d.execute(ctx, "job-cancel", qmpObject{"id": d.relocationJobID()})
			cancelled = err == nil // an error means the job has changed state
		}
		if err != nil && ctx.Err() != nil {
			return fmt.Errorf("cancel the copy of a disk: %w", err)
		}
		select {
		case <-time.After(fastPollInterval):
		case <-ctx.Done():
			return fmt.Errorf("cancel the copy of a disk: %w", context.Cause(ctx))
		}
	}
}
