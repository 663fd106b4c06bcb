package vm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// SettleRelocation completes or rolls back a relocation, wherever it was interrupted. If the guest
// is paused and QEMU has the image at path open, the disk switches to that image; otherwise it
// stays where it is. current and format describe the image in use as soon as that is certain. An
// error returned along with them concerns only the cleanup, such as closing the other image.
func (d BlocksDisk) Settle(ctx context.Context, path string) (is, format string, err error) {
	if err := d.endJob(ctx); err != nil {
		return "", "", err
	}
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return "", "", err
	}
	used, unused := present(there, d.Number)
	if there[used.File].File != path && there[unused.File].File == path && there[unused.Base].Name != "" {
		if used, unused, err = d.exchange(ctx, anchor(there, d.Number), used, unused); used.Top == "" {
			return "", "", err
		}
	}
	err = errors.Join(err, d.clear(ctx, there, used, unused), d.slow(ctx, 0))
	return there[used.File].File, there[used.Base].Driver, err
}

// pivot switches the disk from one set of nodes to the other, unless the guest is running. It
// returns the nodes that are in use and unused afterwards, or zero values if that is unknown.
func (d BlocksDisk) exchange(ctx context.Context, parent string, from, to Nodes) (used, unused Nodes, err error) {
	var guest struct {
		Running bool `json:"running"`
	}
	if err := d.Monitor.Execute(ctx, "query-status", object{}, &guest); err != nil {
		return used, unused, fmt.Errorf("look whether the guest stands still: %w", err)
	}
	if guest.Running {
		return from, to, nil
	}
	// A resync that compares the disk through its export must not keep reading the old file.
	exports, err := d.unexport(ctx, from)
	if err != nil {
		return used, unused, err
	}
	if d.do(ctx, "blockdev-reopen", object{"options": []object{d.raw(parent, to.Base)}}) == nil {
		used, unused = to, from
	} else {
		there, err := list(ctx, d.Monitor)
		if err != nil {
			return used, unused, err
		}
		used, unused = present(there, d.Number)
	}
	for _, id := range exports {
		export := object{"type": "nbd", "id": id, "node-name": used.Base, "name": d.Name, "writable": false}
		if failed := d.do(ctx, "block-export-add", export); failed != nil {
			err = errors.Join(err, fmt.Errorf("export a disk that has moved: %w", failed))
		}
	}
	return used, unused, err
}

// unexport removes the exports of a disk's format node and returns their IDs.
func (d BlocksDisk) unexport(ctx context.Context, nodes Nodes) (ids []string, err error) {
	return d.endExports(ctx, func(_, node string) bool { return node == nodes.Base })
}

// removeExports removes the exports selected by match, waits until they are gone and returns their
// IDs.
func (d BlocksDisk) endExports(ctx context.Context, meant func(id, node string) bool) (ids []string, err error) {
	for {
		var exports []struct {
			ID   string `json:"id"`
			Node string `json:"node-name"`
		}
		if err := d.Monitor.Execute(ctx, "query-block-exports", object{}, &exports); err != nil {
			return ids, fmt.Errorf("list the exports of a disk: %w", err)
		}
		left := false
		for _, e := range exports {
			if !meant(e.ID, e.Node) {
				continue
			}
			if left = true; slices.Contains(ids, e.ID) {
				continue
			}
			if err := d.do(ctx, "block-export-del", object{"id": e.ID, "mode": "hard"}); err != nil {
				return ids, fmt.Errorf("end the export of a disk: %w", err)
			}
			ids = append(ids, e.ID)
		}
		if !left {
			return ids, nil
		}
		select {
		case <-time.After(soon):
		case <-ctx.Done():
			return ids, context.Cause(ctx)
		}
	}
}

// removeUnused removes the relocation's bitmap and the nodes that the disk does not use.
func (d BlocksDisk) clear(ctx context.Context, there map[string]node, used, unused Nodes) error {
	for _, bitmap := range there[used.Base].Bitmaps {
		if bitmap.Name != written {
			continue
		}
		if err := d.do(ctx, "block-dirty-bitmap-remove", object{"node": used.Base, "name": written}); err != nil {
			return fmt.Errorf("forget what was written to a disk: %w", err)
		}
	}
	if _, err := d.unexport(ctx, unused); err != nil {
		return err
	}
	for _, name := range []string{d.source(), unused.Base, unused.File} {
		if _, ok := there[name]; !ok {
			continue
		}
		if err := d.do(ctx, "blockdev-del", object{"node-name": name}); err != nil {
			return fmt.Errorf("close %s: %w", there[name].path(), err)
		}
	}
	return nil
}

// cancelRelocationJob cancels the relocation's copy job, if any, and waits until it is gone.
func (d BlocksDisk) endJob(ctx context.Context) error {
	for asked := false; ; {
		now, err := d.find(ctx)
		if err != nil || now == nil {
			return err
		}
		switch {
		case now.Status == "concluded":
			err = d.do(ctx, "job-dismiss", object{"id": d.job()})
		case !asked:
			err = d.do(ctx, "job-cancel", object{"id": d.job()})
			asked = err == nil // an error means the job has changed state
		}
		if err != nil && ctx.Err() != nil {
			return fmt.Errorf("end the copy of a disk: %w", err)
		}
		select {
		case <-time.After(soon):
		case <-ctx.Done():
			return fmt.Errorf("end the copy of a disk: %w", context.Cause(ctx))
		}
	}
}
