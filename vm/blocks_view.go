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

// ViewReadSize is the largest read from a view, and its required alignment. QEMU before 8.0 serves
// a longer read from the live disk if the guest has overwritten its first cluster but not all of
// them. For the same reason a view must not be queried for holes.
const ViewPiece = 64 << 10

// ViewExports holds the NBD export names of a view, the live disk and the scratch file. A cluster
// that is allocated in the view is allocated in Live, or in Old provided that Old is queried after
// Live.
type Exports struct {
	View, Now, Old string
	// Changed is the export whose bitmap ChangesBitmap marks what the guest may have written since
	// an earlier view. It is empty if that is unknown.
	Changed string
}

// ChangesBitmap is the name of the dirty bitmap in the export ViewExports.Changed.
const Changes = "changes"

// sincePrefix is the prefix of the bitmaps that record the guest's writes since the start of a
// view.
const since = "since-"

// cbwTimeoutSeconds is how long a guest write waits for the old data to be copied. QEMU before 9.1
// supports at most 4.
const oldBound = 3

func (d BlocksDisk) filter() string  { return fmt.Sprintf("c%d", d.Number) }
func (d BlocksDisk) old() string     { return fmt.Sprintf("o%d", d.Number) }
func (d BlocksDisk) scratch() string { return fmt.Sprintf("s%d", d.Number) }
func (d BlocksDisk) view() string    { return fmt.Sprintf("v%d", d.Number) }

func (d BlocksDisk) exports() Exports {
	n := d.Number
	return Exports{fmt.Sprintf("view%d", n), fmt.Sprintf("now%d", n), fmt.Sprintf("old%d", n), fmt.Sprintf("changed%d", n)}
}

// errNoViews means that QEMU's driver whitelist excludes the block drivers that a view needs.
var errNoViews = errors.New("QEMU on this host cannot keep a disk as it was while a guest writes to it, as that of RHEL, Alma and Rocky cannot: shut the guest down first")

// prepareView creates an empty scratch file and adds the scratch and filter nodes to QEMU.
func (d BlocksDisk) prepareView(ctx context.Context, tool disk.Tool, scratch string) error {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := present(there, d.Number)
	if err := tool.Create(ctx, disk.Request{Path: scratch, Format: "raw", Size: there[used.Top].Image.Size}); err != nil {
		return err
	}
	for _, add := range []object{
		{"driver": "file", "node-name": d.scratch(), "filename": scratch, "aio": "threads", "discard": "unmap"},
		{"driver": "raw", "node-name": d.old(), "file": d.scratch(), "discard": "unmap"},
		{
			"driver": "copy-before-write", "node-name": d.filter(), "file": used.Base, "target": d.old(),
			"on-cbw-error": "break-snapshot", "cbw-timeout": oldBound, "discard": "unmap",
		},
	} {
		err := d.do(ctx, "blockdev-add", add)
		var refused *qmp.Error
		if errors.As(err, &refused) && strings.Contains(refused.Description, "is not whitelisted") {
			return fmt.Errorf("%w (%w)", errNoViews, err)
		}
		if err != nil {
			return fmt.Errorf("keep what the guest overwrites in %s: %w", scratch, err)
		}
	}
	return nil
}

// DiskViews manages the point-in-time views of all disks of a running guest.
type Views []BlocksDisk

// Prepare creates the scratch files and nodes of the views. scratch is an existing empty directory.
// The caller must call End, even after an error.
func (v Views) Prepare(ctx context.Context, tool disk.Tool, scratch string) error {
	for _, d := range v {
		if err := d.prepareView(ctx, tool, filepath.Join(scratch, d.Name)); err != nil {
			return err
		}
	}
	return nil
}

// Begin activates the prepared views atomically, so that all show the same point in time. It also
// starts to record the guest's writes in bitmaps called name.
func (v Views) Begin(ctx context.Context, name string) error {
	if len(v) == 0 {
		return nil
	}
	there, err := list(ctx, v[0].Monitor)
	if err != nil {
		return err
	}
	var options []object
	for _, d := range v {
		options = append(options, d.raw(anchor(there, d.Number), d.filter()))
	}
	if err := v[0].do(ctx, "blockdev-reopen", object{"options": options}); err != nil {
		return fmt.Errorf("keep the disks as they are: %w", err)
	}
	var actions []object
	for _, d := range v { // on the top node, which survives a relocation
		bitmap := object{"node": First(d.Number).Top, "name": since + name, "granularity": chunk}
		actions = append(actions, object{"type": "block-dirty-bitmap-add", "data": bitmap})
	}
	if err := v[0].do(ctx, "transaction", object{"actions": actions}); err != nil {
		return fmt.Errorf("note what is written to the disks: %w", err)
	}
	return nil
}

// IncrementalBases returns the names of the earlier views that have a dirty bitmap on every disk,
// ordered by the amount written since, smallest first.
func (v Views) Since(ctx context.Context) (names []string, err error) {
	if len(v) == 0 {
		return nil, nil
	}
	there, err := list(ctx, v[0].Monitor)
	if err != nil {
		return nil, err
	}
	written, known := map[string]int64{}, map[string]int{}
	for _, d := range v {
		for _, b := range there[First(d.Number).Top].Bitmaps {
			if name, ok := strings.CutPrefix(b.Name, since); ok {
				written[name] += b.Count
				known[name]++
			}
		}
	}
	for name := range written {
		if known[name] == len(v) {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(cmp.Compare(written[a], written[b]), cmp.Compare(a, b)) })
	return names, nil
}

// DropBitmaps removes the dirty bitmaps of the views for which drop returns true.
func (v Views) Forget(ctx context.Context, drop func(name string) bool) error {
	for _, d := range v {
		there, err := list(ctx, d.Monitor)
		if err != nil {
			return err
		}
		top := First(d.Number).Top
		for _, b := range there[top].Bitmaps {
			name, ok := strings.CutPrefix(b.Name, since)
			if !ok || !drop(name) {
				continue
			}
			if err := d.do(ctx, "block-dirty-bitmap-remove", object{"node": top, "name": b.Name}); err != nil {
				return fmt.Errorf("forget what was written to a disk: %w", err)
			}
		}
	}
	return nil
}

// rawNode returns the options of one of the disk's pass-through nodes, with the given child.
func (d BlocksDisk) raw(name, child string) object {
	return d.common(object{"driver": "raw", "node-name": name, "file": child})
}

// Export exports the view of the i-th disk on QEMU's NBD server at socket. If earlier names a
// previous view, the writes since that view are exported too. DiskMirror.Start restarts the NBD
// server, after which Export must be called again.
func (v Views) Show(ctx context.Context, i int, socket, earlier string) (Exports, error) {
	names := v[i].exports()
	if earlier == "" {
		names.Changed = ""
	}
	return names, v[i].showView(ctx, socket, names, earlier)
}

// End removes all views, including those left by an earlier agent. The guest may be running.
func (v Views) End(ctx context.Context) (err error) {
	for _, d := range v {
		err = errors.Join(err, d.endView(ctx))
	}
	return err
}

func (d BlocksDisk) showView(ctx context.Context, socket string, names Exports, earlier string) error {
	there, err := list(ctx, d.Monitor)
	if err != nil {
		return err
	}
	used, _ := present(there, d.Number)
	if there[d.view()].Name == "" {
		if err := d.do(ctx, "blockdev-add", object{"driver": "snapshot-access", "node-name": d.view(), "file": d.filter(), "read-only": true}); err != nil {
			return fmt.Errorf("read the disk as it was: %w", err)
		}
	}
	if err := d.serve(ctx, socket); err != nil {
		return fmt.Errorf("export the disk as it was: %w", err)
	}
	shown := map[string]string{names.View: d.view(), names.Now: used.Base, names.Old: d.old()}
	if names.Changed != "" {
		top := First(d.Number).Top
		if shown[names.Changed] = top; !slices.ContainsFunc(there[top].Bitmaps, func(b bitmap) bool { return b.Name == Changes }) {
			if err := d.copyBitmap(ctx, top, since+earlier); err != nil {
				return err
			}
		}
	}
	for name, node := range shown {
		export := object{"type": "nbd", "id": name, "node-name": node, "name": name, "writable": false}
		if name == names.Changed {
			export["bitmaps"] = []string{Changes}
		}
		if err := d.do(ctx, "block-export-add", export); err != nil && !strings.Contains(err.Error(), "already in use") {
			return fmt.Errorf("export the disk as it was: %w", err)
		}
	}
	return nil
}

// copyBitmap copies a recording bitmap to a disabled one, as an export requires.
func (d BlocksDisk) copyBitmap(ctx context.Context, node, from string) error {
	err := d.do(ctx, "block-dirty-bitmap-add", object{"node": node, "name": Changes, "granularity": chunk, "disabled": true})
	if err == nil {
		err = d.do(ctx, "block-dirty-bitmap-merge", object{"node": node, "target": Changes, "bitmaps": []string{from}})
	}
	if err != nil {
		return fmt.Errorf("look what was written to a disk: %w", err)
	}
	return nil
}

func (d BlocksDisk) endView(ctx context.Context) error {
	there, err := list(ctx, d.Monitor)
	if err != nil || there[d.scratch()].Name == "" {
		return err
	}
	names := d.exports()
	if _, err := d.endExports(ctx, func(id, _ string) bool {
		return id == names.View || id == names.Now || id == names.Old || id == names.Changed
	}); err != nil {
		return err
	}
	if there[d.view()].Name != "" {
		if err := d.do(ctx, "blockdev-del", object{"node-name": d.view()}); err != nil {
			return fmt.Errorf("end the view of a disk: %w", err)
		}
	}
	top := First(d.Number).Top
	if slices.ContainsFunc(there[top].Bitmaps, func(b bitmap) bool { return b.Name == Changes }) {
		if err := d.do(ctx, "block-dirty-bitmap-remove", object{"node": top, "name": Changes}); err != nil {
			return fmt.Errorf("end the view of a disk: %w", err)
		}
	}
	used, _ := present(there, d.Number)
	// This is a no-op if the filter was never inserted.
	if err := d.do(ctx, "blockdev-reopen", object{"options": []object{d.raw(anchor(there, d.Number), used.Base)}}); err != nil {
		return fmt.Errorf("end the view of a disk: %w", err)
	}
	for _, name := range []string{d.filter(), d.old(), d.scratch()} {
		if there[name].Name == "" {
			continue
		}
		if err := d.do(ctx, "blockdev-del", object{"node-name": name}); err != nil {
			return fmt.Errorf("end the view of a disk: %w", err)
		}
	}
	return nil
}
