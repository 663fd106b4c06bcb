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

// A view is a disk as it was at one instant, while the guest writes on. What the guest
// overwrites is copied to a scratch file first:
//
//	device -> low -> c (copy-before-write) -> d -> f
//	                 `-> o (what d had) -> s (the scratch file)
//	reader -> v (snapshot-access) -> c
//
// A scratch file that is slow or full ends the view, not the guest's write.

// ViewPiece is how much of a view may be read at once, from a multiple of it. QEMU before 8.0
// takes a longer read for one of the disk as it is now, if the guest has overwritten the
// first piece of it and not all. For the same reason nobody may ask it for holes.
const ViewPiece = 64 << 10

// Exports are the names of a view and of what it is made of: a piece that has data in the
// view has it in Now, or in Old if that is asked later.
type Exports struct {
	View, Now, Old string
	// Changed has the bitmap Changes of what the guest may have written since an earlier view;
	// empty: that is not known.
	Changed string
}

// Changes is the name of that bitmap.
const Changes = "changes"

// since begins the names of the bitmaps that note what the guest writes from the beginning of
// a view on.
const since = "since-"

// oldBound is how many seconds a write of the guest waits for the copy of what it
// overwrites. QEMU before 9.1 counts no more than 4.
const oldBound = 3

func (d BlocksDisk) filter() string  { return fmt.Sprintf("c%d", d.Number) }
func (d BlocksDisk) old() string     { return fmt.Sprintf("o%d", d.Number) }
func (d BlocksDisk) scratch() string { return fmt.Sprintf("s%d", d.Number) }
func (d BlocksDisk) view() string    { return fmt.Sprintf("v%d", d.Number) }

func (d BlocksDisk) exports() Exports {
	n := d.Number
	return Exports{fmt.Sprintf("view%d", n), fmt.Sprintf("now%d", n), fmt.Sprintf("old%d", n), fmt.Sprintf("changed%d", n)}
}

// errNoViews: QEMU has what a view is made of, and opens none of it for others.
var errNoViews = errors.New("QEMU on this host cannot keep a disk as it was while a guest writes to it, as that of RHEL, Alma and Rocky cannot: shut the guest down first")

// prepareView makes an empty scratch file for the view of a disk, and has QEMU open it.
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

// Views are those of all disks of a running guest.
type Views []BlocksDisk

// Prepare makes ready that the disks can be seen as they are at one instant. What the guest
// overwrites then is kept in files in the directory scratch, which is there and empty. End
// follows, also after an error.
func (v Views) Prepare(ctx context.Context, tool disk.Tool, scratch string) error {
	for _, d := range v {
		if err := d.prepareView(ctx, tool, filepath.Join(scratch, d.Name)); err != nil {
			return err
		}
	}
	return nil
}

// Begin has the prepared views be of this instant, which is the same for all. From now on it
// is noted under this name what the guest writes.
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
	for _, d := range v { // at the top, which stays when a disk moves
		bitmap := object{"node": First(d.Number).Top, "name": since + name, "granularity": chunk}
		actions = append(actions, object{"type": "block-dirty-bitmap-add", "data": bitmap})
	}
	if err := v[0].do(ctx, "transaction", object{"actions": actions}); err != nil {
		return fmt.Errorf("note what is written to the disks: %w", err)
	}
	return nil
}

// Since are the names of earlier views since which it is known what was written to all disks,
// those first since which that is the least.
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

// Forget ends noting what was written since the views of which drop says so.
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

// raw returns the options of one of the disk's pass-through nodes above a child.
func (d BlocksDisk) raw(name, child string) object {
	return d.common(object{"driver": "raw", "node-name": name, "file": child})
}

// Show exports the view of the i-th disk, and what was written since an earlier one if that
// has a name. QEMU's NBD server is on socket; who begins to mirror the disks starts it anew,
// and then the view is to be shown again.
func (v Views) Show(ctx context.Context, i int, socket, earlier string) (Exports, error) {
	names := v[i].exports()
	if earlier == "" {
		names.Changed = ""
	}
	return names, v[i].showView(ctx, socket, names, earlier)
}

// End takes down what there is of views, also those that an earlier agent has left. The guest
// may run.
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

// copyBitmap copies one that goes on to one that does not, as an export wants it.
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
	// Without the filter this changes nothing.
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
