package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// diskPlan holds the files to which a restore writes a snapshot's disks. A disk that the guest
// still has keeps its directory and format. A disk outside the guest's directory also keeps its
// file name: the restore writes a temporary file and renames it over the disk once the guest is
// stopped. A raw file that differs little gets a patch instead.
type diskPlan struct {
	plan      records.PendingRestore // only what concerns the spec and the disks is set
	known     differences
	rewritten []snapshot.Disk         // the disks without a patch
	raw       []records.RelocatedDisk // raw files that those are written to
	converted []vm.DiskFile           // the same files after format conversion
	retain    []string                // files supplied by the user (path=) whose old content must be preserved
	warnings  []string
}

// planDisks decides where the disks of a snapshot are restored. restored is the spec that the guest gets, and leaving are the
// disks that it loses.
func planDisks(g *guest.Guest, snap snapshot.Snapshot, restored specs.Spec, leaving []specs.Disk, known differences) (p diskPlan, err error) {
	p.known = known
	current := withoutDisks(g.Spec(), leaving)
	p.plan.Spec, p.plan.DiskIDs = restored, snap.DiskIDs
	p.plan.Spec.Disks = slices.Clone(p.plan.Spec.Disks)
	replaced := map[string]bool{}
	for i, d := range snap.Disks {
		diskSpec := &p.plan.Spec.Disks[i]
		at := slices.IndexFunc(current.Disks, func(o specs.Disk) bool { return o.Name == d.Name && (o.Path == diskSpec.Path || o.Path == "") })
		final := vm.DiskFile{Path: g.Layout.DiskFile(specs.Disk{Name: d.Name}, true).Path, Format: specs.FormatRaw}
		if at >= 0 {
			final = g.DiskFile(current.Disks[at])
		} else if was := snap.Spec.Disks[i]; was.IsShared() {
			p.warnings = append(p.warnings, fmt.Sprintf("the removed disk %s is restored to pool %s; move it back with `vmctl vm disk move %s %s %s`",
				d.Name, specs.LocalPool, current.Name, d.Name, was.Pool))
		}
		written := final
		isEqual := !diskSpec.IsShared()
		isPatched := at >= 0 && current.Disks[at].Preallocate == diskSpec.Preallocate &&
			known.isWorthPatching(d, final, snap.Bytes) && disk.CanPatch(final.Path, d.Size)
		if isPatched {
			target := disk.FollowSymlinks(final.Path)
			patch := records.DiskPatch{Name: d.Name, From: disk.UnusedPath(target + ".patch"), To: target, Size: d.Size, Preallocate: diskSpec.Preallocate}
			p.plan.Patches = append(p.plan.Patches, patch)
			replaced[final.Path] = true
		} else if filepath.Dir(final.Path) == g.Layout.DisksDir() {
			final.Path = p.unusedPath(g.Layout.DisksDir(), d.Name, final.Format)
			written = final
		} else {
			target := disk.FollowSymlinks(final.Path)
			if err := errors.Join(disk.CheckNotMountPoint(target), disk.CheckNoCephSnapshots(target)); err != nil {
				return p, err
			}
			written.Path, replaced[final.Path] = disk.UnusedPath(target+".restoring"), true
			if disk.IsHostDevice(target) { // the device is overwritten only once all data has been read and verified
				if err := disk.CheckDeviceUnused(target); err != nil {
					return p, err
				}
				size, err := disk.RawSize(target)
				if err != nil || size < d.Size {
					return p, cmp.Or(err, fmt.Errorf("the device %s is smaller than disk %s in the snapshot", target, d.Name))
				}
				isEqual = size == d.Size // the rest of a device keeps its content
				written.Path = p.unusedPath(g.Layout.DisksDir(), d.Name+"-restoring", specs.FormatRaw)
			}
			p.plan.Staged = append(p.plan.Staged, records.StagedDisk{From: written.Path, To: target})
		}
		switch {
		case diskSpec.Path != "" && (at < 0 || current.Disks[at].Path == ""): // the guest has stopped using the user's file since the snapshot
			warning := fmt.Sprintf("disk %s is restored to %s; %s is no longer a disk of the guest, and stays as it is", d.Name, final.Path, diskSpec.Path)
			p.warnings = append(p.warnings, warning)
			diskSpec.Path, diskSpec.Size, diskSpec.Format = "", specs.Size(d.Size), final.Format
		case diskSpec.Path == final.Path:
			diskSpec.Format = final.Format // the user may have converted the file to another format since the snapshot
			if other := disk.BackingOrDataFile(final.Path, final.Format); other != "" {
				p.warnings = append(p.warnings, fmt.Sprintf("%s holds the whole disk, and does not depend on %q any more", final.Path, other))
			}
			if disk.HasInternalSnapshots(final.Path, final.Format) {
				p.retain = append(p.retain, disk.FollowSymlinks(final.Path))
			}
		}
		p.plan.Disks = append(p.plan.Disks, records.RelocatedDisk{Name: d.Name, Path: final.Path, Format: final.Format})
		if isEqual {
			p.plan.Equal = append(p.plan.Equal, d.Name)
		}
		if isPatched {
			continue
		}

		raw := records.RelocatedDisk{Name: d.Name, Path: written.Path, Format: specs.FormatRaw}
		if written.Format != specs.FormatRaw {
			raw.Path = disk.UnusedPath(written.Path + ".raw")
		}
		p.raw, p.converted = append(p.raw, raw), append(p.converted, written)
		p.rewritten = append(p.rewritten, d)
	}
	for _, d := range g.Spec().Disks {
		switch file := g.DiskFile(d); {
		case replaced[file.Path]:
		case file.Path == d.Path:
			p.warnings = append(p.warnings, fmt.Sprintf("%s stays, but is no longer a disk of the guest: the snapshot was taken without it", file.Path))
		case current.HasDisk(d.Name):
			p.plan.Old = append(p.plan.Old, file.Path)
		case restored.HasDisk(d.Name): // any other is kept because the spec lacks it
			p.plan.Displaced = append(p.plan.Displaced, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
		}
	}
	return p, nil
}

// unusedPath is like vm.UnusedDiskPath, but also avoids the paths already planned for other disks.
func (p diskPlan) unusedPath(dir, name, format string) string {
	for ; ; name += "-2" {
		path := vm.UnusedDiskPath(dir, name, format)
		if !slices.ContainsFunc(p.converted, func(f vm.DiskFile) bool { return f.Path == path }) {
			return path
		}
	}
}

// paths returns the files that the restore creates.
func (p diskPlan) paths() (paths []string) {
	for i, raw := range p.raw {
		if paths = append(paths, raw.Path); raw.Path != p.converted[i].Path {
			paths = append(paths, p.converted[i].Path)
		}
	}
	for _, patch := range p.plan.Patches {
		paths = append(paths, patch.From)
	}
	return paths
}

// directories returns one directory for each file system that the restore writes to.
func (p diskPlan) directories() []string {
	var dirs []string
	for _, raw := range p.raw {
		dirs = append(dirs, filepath.Dir(raw.Path))
	}
	for _, patch := range p.plan.Patches {
		dirs = append(dirs, filepath.Dir(patch.From))
	}
	return disk.OneDirPerFileSystem(dirs)
}

// spaceNeeded returns an upper bound on the bytes that the restore writes to the file system of
// dir.
func (p diskPlan) spaceNeeded(dir string, snap snapshot.Snapshot) int64 {
	var size int64
	copies := int64(1)
	for i, raw := range p.raw {
		if disk.OnSameFileSystem(dir, filepath.Dir(raw.Path)) {
			size += p.rewritten[i].Size
			if p.converted[i].Format != specs.FormatRaw {
				copies = 2
			}
		}
	}

	need := copies * min(size, snap.Bytes)
	for _, patch := range p.plan.Patches {
		if disk.OnSameFileSystem(dir, filepath.Dir(patch.From)) {
			need += 2 * p.known.data[patch.Name] // in the patch, and in the holes of the disk
		}
	}
	return need
}

// patchBytes returns how much data the patches have, apart from the guest's last writes.
func (p diskPlan) patchBytes() (bytes int64) {
	for _, patch := range p.plan.Patches {
		bytes += p.known.data[patch.Name]
	}
	return bytes
}

// minPatchRate is the slowest assumed rate, in bytes per second, at which scattered blocks are written to a disk.
const minPatchRate = 2 << 20

// startTimeout allows for the patches, which the start of the guest writes.
func (p diskPlan) startTimeout() time.Duration {
	return guest.StartTimeout + time.Duration(p.patchBytes()/minPatchRate)*time.Second
}

// finish converts the raw files to their final formats, and prepares them to replace the current
// files.
func (p *diskPlan) finish(ctx context.Context, tool disk.QEMUImg) error {
	for i, raw := range p.raw {
		if to := p.converted[i]; to.Path != raw.Path {
			isPreallocated := slices.ContainsFunc(p.plan.Spec.Disks, func(d specs.Disk) bool { return d.Name == raw.Name && d.Preallocate })
			request := disk.CreateOptions{Path: to.Path, Format: to.Format, Image: raw.Path, ImageFormat: specs.FormatRaw, Preallocate: isPreallocated}
			if err := errors.Join(tool.Create(ctx, request), disk.Remove(raw.Path)); err != nil {
				return err
			}
		}
	}
	for _, staged := range p.plan.Staged {
		if err := disk.CopyPermissions(staged.To, staged.From); err != nil {
			return err
		}
	}
	for _, path := range p.retain {
		old := disk.UnusedPath(path + ".old")
		if err := os.Link(path, old); err != nil {
			return fmt.Errorf("keep the internal snapshots of %s: %w", path, err)
		}
		p.warnings = append(p.warnings, fmt.Sprintf("the internal snapshots of %s are in %s; delete that file when you do not need them", path, old))
	}
	return nil
}

// userFileWarnings returns a warning for each disk that was a user-supplied file (path=). A guest
// that is recreated from a snapshot gets new files instead.
func userFileWarnings(spec specs.Spec) (warnings []string) {
	for _, d := range spec.Disks {
		if d.Path != "" {
			warning := fmt.Sprintf("disk %s is restored to the guest's own directory; %s is not touched, and the guest does not use it", d.Name, d.Path)
			warnings = append(warnings, warning)
		}
	}
	return warnings
}

// writeDisks creates the files and durably writes the snapshot's disks or their patches to them.
func (r *Restorer) writeDisks(ctx context.Context, guestID string, snap storedSnapshot, to diskPlan,
	work *api.SnapshotProgress, progress func(api.SnapshotProgress),
) error {
	snap.Disks = to.rewritten
	for i, d := range snap.Disks {
		request := disk.CreateOptions{Path: to.raw[i].Path, Format: to.raw[i].Format, Size: d.Size}
		if disk.IsThinVolume(request.Path) { // the snapshot may be from before the disk moved there
			request.Size = r.storage.RoundedSize(guestID, d.Size, r.pools.Of(request.Path), specs.LocalPool)
		}
		for _, spec := range snap.Spec.Disks {
			request.Preallocate = request.Preallocate || spec.Name == d.Name && spec.Preallocate
		}
		if err := (disk.QEMUImg{Path: r.hardware.Host.QEMUImg}).Create(ctx, request); err != nil {
			return err
		}
	}

	size, err := dataSize(ctx, snap)
	if err != nil {
		return err
	}
	return withProgress(ctx, size+to.patchBytes(), work, progress, func(onWritten func(int)) error {
		err := writePatches(ctx, snap, to, onWritten)
		if err != nil {
			return err
		}
		return fillEachDisk(ctx, snap, to.raw, onWritten)
	})
}

// progressInterval is the time between two progress reports.
const progressInterval = 200 * time.Millisecond

// fillDisks writes the snapshot's disks to existing raw files, which must have the right sizes and
// contain only zeroes.
func fillDisks(ctx context.Context, snap storedSnapshot, files []records.RelocatedDisk, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	size, err := dataSize(ctx, snap)
	if err != nil {
		return err
	}
	return withProgress(ctx, size, work, progress, func(onWritten func(int)) error { return fillEachDisk(ctx, snap, files, onWritten) })
}

func dataSize(ctx context.Context, snap storedSnapshot) (total int64, _ error) {
	for _, d := range snap.Disks {
		size, err := snap.store.DiskDataSize(ctx, snap.Key, d.Name)
		if err != nil {
			return 0, err
		}
		total += size
	}
	return total, nil
}

// withProgress runs write, and reports how many of the total bytes it has written.
func withProgress(ctx context.Context, total int64, work *api.SnapshotProgress, progress func(api.SnapshotProgress), write func(onWritten func(int)) error) error {
	work.TotalBytes = total
	var done atomic.Int64
	progress(*work)
	update := *work
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, progressInterval, func() {
			update.DoneBytes, update.Progress = done.Load(), float64(done.Load())/float64(max(update.TotalBytes, 1))
			progress(update)
		})
	})()

	err := write(func(n int) { done.Add(int64(n)) })
	work.DoneBytes = done.Load()
	return err
}

func fillEachDisk(ctx context.Context, snap storedSnapshot, files []records.RelocatedDisk, onWritten func(n int)) error {
	for i, d := range snap.Disks {
		err := fillDisk(ctx, snap, d, files[i].Path, onWritten)
		if err != nil {
			return err
		}
	}
	return nil
}

func fillDisk(ctx context.Context, snap storedSnapshot, d snapshot.Disk, path string, onWritten func(n int)) error {
	file, err := disk.OpenWriter(ctx, path)
	if err != nil {
		return err
	}

	err = snap.store.RestoreDisk(ctx, snap.Key, d.Name, snapshot.LimitRestoreTargetSize(file, d.Size), onWritten)
	return errors.Join(err, file.Close())
}
