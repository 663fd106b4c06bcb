package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A disk leaves the spec before its file is kept or deleted. The file is deleted only if a stored operation allows that.
// Any other file of a disk that the guest lacks is kept, before a migration or the guest's removal deletes this node's files.

// HasDisk reports whether a spec has a disk of the given name.
func HasDisk(spec specs.Spec, name string) bool {
	return slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == name })
}

// DisposeOfDisk deletes or keeps the file of a disk that an interrupted operation has removed, or has failed to add.
func (g *Guest) DisposeOfDisk(ctx context.Context, op operation.Stored[operation.DiskFileParams]) error {
	files, err := g.filesOfRemovedDisks()
	if err != nil {
		return err
	}
	file := vm.DiskFile{Path: op.Params.File}
	if op.Node != g.host.Name {
		// The former owner may have added the disk after all, and written to a shared file. A replica gets no write before the spec.
		local, isShared := g.State().LocalState(), g.isSharedFile(op.Params.File)
		if _, isUserFile := local.UserSuppliedDiskFile(op.Params.Disk); op.Kind == operation.AddDisk {
			op.Params.DeletesFile = local.Replica && !isShared && !isUserFile
		}
		if !isShared {
			file = files[op.Params.Disk]
		}
	}
	if op.Params.DeletesFile && file.Path != "" && !slices.Contains(g.host.guests.UsedDiskPaths(""), file.Path) {
		if err := g.DeleteDiskFile(file.Path); err != nil {
			return err
		}
		if err := g.ForgetDiskFile(op.Params.Disk, file); err != nil {
			return err
		}
	}
	return g.KeepRemovedDisks(ctx)
}

func (g *Guest) isSharedFile(path string) bool {
	return path != "" && g.host.Pools.IsShared(g.host.Pools.Of(path))
}

// KeepDiskFile moves the file of a disk that the guest does not have to where no operation on the guest
// touches it. It logs and returns a message with the new path.
func (g *Guest) KeepDiskFile(diskName string, file vm.DiskFile) (text string, err error) {
	path, err := g.MoveDiskFileOutOfGuestDir(diskName, file)
	if err != nil {
		return "", err
	}
	text = fmt.Sprintf("the data of disk %s of %s is kept in %s on node %s until you delete it", diskName, g.Name(), path, g.host.Name)
	g.host.Journal.Record(events.Info, "disk-removed", g.Name(), text)
	g.host.Journal.Flush()
	return text, nil
}

// ForgetDiskFile drops every reference to the file of a removed disk, so that no cleanup deletes it.
func (g *Guest) ForgetDiskFile(diskName string, file vm.DiskFile) error {
	return g.UpdateLocalState(func(p *records.LocalState) {
		p.SetDiskFile(diskName, vm.DiskFile{})
		p.Unused = slices.DeleteFunc(slices.Clone(p.Unused), func(path string) bool { return path == file.Path })
	})
}

// KeepRemovedDisks keeps the files of all disks whose removal was interrupted. The caller must hold
// the step lock, because a disk that is being added is not in the spec either.
func (g *Guest) KeepRemovedDisks(ctx context.Context) error {
	files, err := g.filesOfRemovedDisks()
	for name, file := range files {
		var failed error
		if !g.isKnownMissing(ctx, file.Path) {
			_, failed = g.KeepDiskFile(name, file)
		}
		if failed == nil {
			failed = g.ForgetDiskFile(name, file)
		}
		err = errors.Join(err, failed)
	}
	if err != nil {
		return fmt.Errorf("keep the data of a disk that was removed from %s: %w", g.Name(), err)
	}
	return nil
}

// KeepRemovedDisksIfIdle calls KeepRemovedDisks unless a command holds the step lock, or a stored operation will.
func (g *Guest) KeepRemovedDisksIfIdle(ctx context.Context) error {
	if g.OwnedOperations().Has(operation.OfKind(operation.AddDisk, operation.RemoveDisk)) || !g.steps.tryLock() {
		return nil
	}
	defer g.steps.unlock()
	return g.KeepRemovedDisks(ctx)
}

// filesOfRemovedDisks returns, by disk name, this node's files of disks that the spec does not list.
func (g *Guest) filesOfRemovedDisks() (map[string]vm.DiskFile, error) {
	entries, err := os.ReadDir(g.Layout.DisksDir()) // before the state, which lists a new file before it is created
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	st := g.State()
	local, record := st.LocalState(), st.Record()
	// The spec and the files may disagree until a promotion or restore ends.
	if local.Prepared != 0 || st.PendingRestore() != nil || record.InstantRestore != nil {
		return nil, nil
	}
	files, known := local.DiskFiles(), slices.Clone(local.Unused)
	for _, file := range files {
		known = append(known, file.Path)
	}
	for _, entry := range entries {
		path, format := filepath.Join(g.Layout.DisksDir(), entry.Name()), strings.TrimPrefix(filepath.Ext(entry.Name()), ".")
		name := strings.TrimSuffix(entry.Name(), "."+format)
		isImage := entry.Type().IsRegular() && (format == specs.FormatRaw || format == specs.FormatQcow2)
		if _, placed := files[name]; !placed && isImage && !slices.Contains(known, path) {
			files[name] = vm.DiskFile{Path: path, Format: format}
		}
	}
	for _, d := range record.Spec.Disks {
		used := g.DiskFile(d).Path
		maps.DeleteFunc(files, func(name string, file vm.DiskFile) bool { return name == d.Name || file.Path == used })
	}
	return files, nil
}

// isKnownMissing reports whether a file is absent from storage that works. It does not wait for dead
// storage, which must not keep a starting agent from its guest.
func (g *Guest) isKnownMissing(ctx context.Context, path string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second/2)
	defer cancel()
	missing, _ := disk.WithinDeadline(ctx, path, func() (bool, error) {
		return g.host.Pools.Unreachable(ctx, path) == "" && disk.IsMissing(path), nil // in this order, because the check activates thin volumes
	})
	return missing
}
