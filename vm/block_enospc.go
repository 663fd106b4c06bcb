package vm

import (
	"context"
	"errors"
	"fmt"

	"vmctl/vm/qmp"
)

// pausedByENOSPC reports whether the guest is paused because a disk ran out of space, with no other
// I/O error. QEMU counts an exceeded quota as "failed", so onlyLacksSpace says what its events showed.
func pausedByENOSPC(ctx context.Context, monitor qmp.Executor, onlyLacksSpace bool) (bool, error) {
	var guest struct {
		Status string `json:"status"`
	}
	if err := monitor.Execute(ctx, "query-status", nil, &guest); err != nil || guest.Status != "io-error" {
		return false, err
	}
	if onlyLacksSpace {
		return true, nil
	}
	var disks []struct {
		Status string `json:"io-status"`
	}
	if err := monitor.Execute(ctx, "query-block", nil, &disks); err != nil {
		return false, fmt.Errorf("ask which disk failed: %w", err)
	}
	full := false
	for _, d := range disks {
		if d.Status == "failed" {
			return false, nil
		}
		full = full || d.Status == "nospace"
	}
	return full, nil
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
