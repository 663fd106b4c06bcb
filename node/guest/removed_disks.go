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
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A disk leaves the spec before its file is kept or deleted. The file is deleted only if a stored operation allows that.
// Any other file of a disk that the guest lacks is kept, before a migration or the guest's removal deletes this node's files.

// RemovedDisks keeps or deletes the files of the disks that a guest no longer has.
type RemovedDisks struct {
	guest     *state.Guest
	steps     *stepLock
	allGuests diskUsers
	pools     *pool.Manager
	journal   *events.Journal
}

// diskUsers knows the disk files of all guests. The Manager implements it.
type diskUsers interface {
	UsedDiskPaths(exceptID string) []string
}

// HasDisk reports whether a spec has a disk of the given name.
func HasDisk(spec specs.Spec, name string) bool {
	return slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == name })
}

// DisposeOfDisk deletes or keeps the file of a disk that an interrupted operation has removed, or has failed to add.
func (rd *RemovedDisks) DisposeOfDisk(ctx context.Context, op operation.Stored[operation.DiskFileParams]) error {
	g := rd.guest
	files, err := rd.filesOfRemovedDisks()
	if err != nil {
		return err
	}
	file := vm.DiskFile{Path: op.Params.File}
	if op.Node != g.NodeName() {
		// The former owner may have added the disk after all, and written to a shared file. A replica gets no write before the spec.
		local, isShared := g.State().LocalState(), rd.isSharedFile(op.Params.File)
		if _, isUserFile := local.UserSuppliedDiskFile(op.Params.Disk); op.Kind == operation.AddDisk {
			op.Params.DeletesFile = local.Replica && !isShared && !isUserFile
		}
		if !isShared {
			file = files[op.Params.Disk]
		}
	}
	isUnused := file.Path != "" && !slices.Contains(rd.allGuests.UsedDiskPaths(""), file.Path)
	if isUnused && !op.Params.DeletesFile && rd.isSharedFile(file.Path) && !isKnownMissing(ctx, rd.pools, file.Path) {
		_, err := rd.KeepDiskFile(op.Params.Disk, file) // only the operation still knows of a shared volume
		if err != nil {
			return err
		}
	}
	if isUnused && op.Params.DeletesFile {
		if err := g.DeleteDiskFile(file.Path); err != nil {
			return err
		}
		if err := rd.ForgetDiskFile(op.Params.Disk, file); err != nil {
			return err
		}
	}
	return rd.KeepRemovedDisks(ctx)
}

func (rd *RemovedDisks) isSharedFile(path string) bool {
	return path != "" && rd.pools.IsShared(rd.pools.Of(path))
}

// KeepDiskFile moves the file of a disk that the guest does not have to where no operation on the guest
// touches it. It logs and returns a message with the new path.
func (rd *RemovedDisks) KeepDiskFile(diskName string, file vm.DiskFile) (text string, err error) {
	g := rd.guest
	path, err := g.MoveDiskFileOutOfGuestDir(diskName, file)
	if err != nil {
		return "", err
	}
	text = fmt.Sprintf("the data of disk %s of %s is kept in %s on node %s until you delete it", diskName, g.Name(), disk.Describe(path), g.NodeName())
	rd.journal.Record(events.Info, "disk-removed", g.Name(), text)
	rd.journal.Flush()
	return text, nil
}

// ForgetDiskFile drops every reference to the file of a removed disk, so that no cleanup deletes it.
func (rd *RemovedDisks) ForgetDiskFile(diskName string, file vm.DiskFile) error {
	return rd.guest.UpdateLocalState(func(p *records.LocalState) {
		p.SetDiskFile(diskName, vm.DiskFile{})
		p.Unused = slices.DeleteFunc(slices.Clone(p.Unused), func(path string) bool { return path == file.Path })
	})
}

// KeepRemovedDisks keeps the files of all disks whose removal was interrupted. The caller must hold
// the step lock, because a disk that is being added is not in the spec either.
func (rd *RemovedDisks) KeepRemovedDisks(ctx context.Context) error {
	rd.guest.DisposeOfRemovedTPM(rd.journal)

	files, err := rd.filesOfRemovedDisks()
	for name, file := range files {
		var failed error
		if !isKnownMissing(ctx, rd.pools, file.Path) {
			_, failed = rd.KeepDiskFile(name, file)
		}
		if failed == nil {
			failed = rd.ForgetDiskFile(name, file)
		}
		err = errors.Join(err, failed)
	}
	if err != nil {
		return fmt.Errorf("keep the data of a disk that was removed from %s: %w", rd.guest.Name(), err)
	}
	return nil
}

// keepDisksLostIn keeps the files of the disks that the stopped guest loses in a restore. It is idempotent. Unlike any other removal,
// a committed restore cannot fail, and it forgets where those files are, so they are kept before the spec changes.
func (rd *RemovedDisks) keepDisksLostIn(restore records.PendingRestore) error {
	files := map[string]vm.DiskFile{}
	for _, d := range restore.Displaced {
		files[d.Name] = vm.DiskFile{Path: d.Path, Format: d.Format}
	}
	for _, d := range rd.guest.Spec().Disks {
		if !restore.Spec.HasDisk(d.Name) {
			files[d.Name] = rd.guest.DiskFile(d)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(files)) {
		file := files[name]
		isMovedAlready := filepath.Dir(file.Path) == rd.guest.Layout.DisksDir() && disk.IsMissing(file.Path)
		if isMovedAlready {
			continue
		}

		_, err := rd.KeepDiskFile(name, file)
		if err != nil {
			return err
		}
	}
	return nil
}

// KeepRemovedDisksIfIdle calls KeepRemovedDisks unless a command holds the step lock, or a stored operation will.
func (rd *RemovedDisks) KeepRemovedDisksIfIdle(ctx context.Context) error {
	if rd.guest.OwnedOperations().Has(operation.OfKind(operation.AddDisk, operation.RemoveDisk)) || !rd.steps.TryLock() {
		return nil
	}
	defer rd.steps.Unlock()
	return rd.KeepRemovedDisks(ctx)
}

// filesOfRemovedDisks returns, by disk name, this node's files of disks that the spec does not list.
func (rd *RemovedDisks) filesOfRemovedDisks() (map[string]vm.DiskFile, error) {
	g := rd.guest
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
func isKnownMissing(ctx context.Context, pools *pool.Manager, path string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second/2)
	defer cancel()
	missing, _ := disk.WithinDeadline(ctx, path, func() (bool, error) {
		return pools.Unreachable(ctx, path) == "" && disk.IsMissing(path), nil // in this order, because the check activates thin volumes
	})
	return missing
}
