package state

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// DiskHealth describes the storage below the disks of a guest that runs on this node. The zero value
// means that it works.
type DiskHealth struct {
	Failure string // why a disk counts as failed, or ""
	Stalled bool   // a request has been hanging for a while, so the disk may be about to count as failed
	// SharedLost says why this host counts as having lost the guest's shared storage, or is "".
	SharedLost string
}

// DiskHealth returns the health of the running guest's disks.
func (s State) DiskHealth() DiskHealth { return s.diskHealth }

// KnownDamage says what the last check has found wrong with an image of the stopped guest, or is "".
func (s State) KnownDamage() string { return s.knownDamage }

// SetKnownDamage stores the result of a check of the stopped guest's images.
func (g *Guest) SetKnownDamage(damage string) {
	g.updateQuietly(func(s *State) { s.knownDamage = damage })
}

// SetDiskHealth stores the health of the running guest's disks. It wakes waiters only if the value
// changes.
func (g *Guest) SetDiskHealth(health DiskHealth) {
	if g.State().diskHealth != health {
		g.update(func(s *State) { s.diskHealth = health })
	}
}

// StoreDiskFailure stores LocalState.DiskFailure, unless it only changes the text.
func (g *Guest) StoreDiskFailure(failure string) error {
	if (g.State().local.DiskFailure == "") == (failure == "") {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.DiskFailure = failure })
}

// diskRecoveryTimeout limits RecoverFromDiskFailure on storage that still hangs.
const diskRecoveryTimeout = 5 * time.Second

// RecoverFromDiskFailure clears LocalState.DiskFailure before the disks are used again. Failed storage
// may have lost any write, so it first forces the next resync to compare every block, and to read it from
// the storage instead of the page cache.
func (g *Guest) RecoverFromDiskFailure(ctx context.Context) error {
	failure := g.State().local.DiskFailure
	if failure == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, diskRecoveryTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, g.Layout.State, func() (struct{}, error) {
		return struct{}{}, g.Ledger().InvalidateAsAltered("a disk had failed: " + failure)
	})
	for _, d := range g.Spec().LocalDisks() {
		if dropErr := disk.DropPageCache(ctx, g.DiskFile(d).Path); !errors.Is(dropErr, os.ErrNotExist) { // the storage may have been replaced
			err = errors.Join(err, dropErr)
		}
	}
	if err != nil {
		return fmt.Errorf("the storage that had failed does not work yet: %w", err)
	}
	return g.StoreDiskFailure("")
}

// openLedger loads the ledger of the guest's disks from the guest's state directory. local must be
// the local state as it was stored when this agent started.
func (g *Guest) openLedger(local records.LocalState) *ledger.Ledger {
	return ledger.Open(ledger.Options{
		Dir: g.Layout.State, ActivityLogFileName: filepath.Base(g.Layout.ActivityLogPath()), Guest: g.ID, Log: g.Log,
		BootID: g.Boot.ID(), BootTime: time.Now().Add(-g.Boot.Uptime()),
		GuestRanSinceReplica: local.Epoch != 0, ImagePath: g.diskPath, ReferencedFiles: g.referencedFiles, OnWrite: g.host.OnDiskWrite,
		IsRemoved: func(name string) bool {
			return !slices.ContainsFunc(g.Spec().Disks, func(d specs.Disk) bool { return d.Name == name })
		},
	})
}

// ReplicatedSize returns the size that a disk had in its last resync, or 0 if that is unknown or its image is another file now.
func (g *Guest) ReplicatedSize(d specs.Disk) int64 {
	return cmp.Or(g.Ledger().ReplicatedSize(d.Name), g.State().local.ReplicatedSizes[g.imageKey(g.DiskFile(d).Path)])
}

// ShortenedReferencedFile returns a backing or data file of a disk that has become shorter, or "". QEMU would read zeroes there.
func (g *Guest) ShortenedReferencedFile(d specs.Disk) string {
	for _, path := range slices.Concat(g.referencedFiles(d.Name)) {
		if info, err := os.Stat(path); err == nil && info.Size() < g.State().local.ReplicatedSizes[g.imageKey(path)] {
			return path
		}
	}
	return ""
}

// imageKey includes the epoch, because a file may have been a replica of any size since an earlier one.
func (g *Guest) imageKey(path string) string {
	if id := disk.FileID(path); id != "" {
		return fmt.Sprint(g.State().epoch, " ", id)
	}
	return ""
}

// StoreReplicatedSizes lets ReplicatedSize outlast the ledger, and notes the lengths of backing and data files. It writes only after a change.
func (g *Guest) StoreReplicatedSizes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	sizes, err := disk.WithinDeadline(ctx, "the sizes of "+g.ID, func() (map[string]int64, error) {
		sizes := map[string]int64{}
		for _, d := range g.Spec().LocalDisks() {
			key := g.imageKey(g.DiskFile(d).Path)
			if key == "" { // its storage may return
				return nil, nil
			} else if size := g.ReplicatedSize(d); size > 0 {
				sizes[key] = size
			}
			for _, path := range slices.Concat(g.referencedFiles(d.Name)) {
				if info, err := os.Stat(path); err == nil && g.imageKey(path) != "" {
					sizes[g.imageKey(path)] = max(info.Size(), g.State().local.ReplicatedSizes[g.imageKey(path)])
				}
			}
		}
		return sizes, nil
	})
	if err == nil && len(sizes) > 0 && !maps.Equal(sizes, g.State().local.ReplicatedSizes) {
		err = g.UpdateLocalState(func(p *records.LocalState) { p.ReplicatedSizes = sizes })
	}
	if err != nil && ctx.Err() == nil {
		g.Log.Warn("cannot store the sizes of the images", "error", err)
	}
}

// diskPath returns the image path of the named disk, which may not be in this node's spec yet.
func (g *Guest) diskPath(name string) string {
	for _, d := range g.Spec().LocalDisks() {
		if d.Name == name {
			return g.DiskFile(d).Path
		}
	}
	return g.DiskFile(specs.Disk{Name: name}).Path
}

// referencedFiles returns the external data files and backing files of a disk's image. Only an
// image that the user supplied (path=) can have any.
func (g *Guest) referencedFiles(name string) (data, backing []string) {
	for _, d := range g.Spec().Disks {
		if file := g.DiskFile(d); d.Name == name && file.Path == d.Path {
			needs, _ := disk.ResolveReferencedFiles(file.Path, file.Format, nil) // on error the guest would not start anyway
			return needs.Writable, needs.ReadOnly
		}
	}
	return nil, nil
}

// DiskFileChangeToken returns a string that changes whenever the disk's image, data file or backing
// file changes. It returns "" if changes of one of these files cannot be detected.
func (g *Guest) DiskFileChangeToken(d specs.Disk) string {
	if d.IsShared() { // this host may have cached the attributes
		return ""
	}
	data, backing := g.referencedFiles(d.Name)
	var stamps []string
	for _, path := range slices.Concat([]string{g.DiskFile(d).Path}, data, backing) {
		stamps = append(stamps, disk.InodeChangeStamp(path))
	}
	if slices.Contains(stamps, "") {
		return ""
	}
	return strings.Join(stamps, " ")
}

// WatchForWriters is disk.WatchForWriters for a disk's image and its data file. The spec need not have the disk yet.
func (g *Guest) WatchForWriters(d specs.Disk) (check func() error) {
	file := g.DiskFile(d)
	needs, _ := disk.ResolveReferencedFiles(file.Path, file.Format, nil) // on error the disk cannot be copied either
	check = disk.WatchForWriters(file.Path)
	for _, path := range needs.Writable {
		checkImage, checkData := check, disk.WatchForWriters(path)
		check = func() error { return cmp.Or(checkImage(), checkData()) }
	}
	return check
}

// DeleteDiskFile deletes a disk file and its undo log, at once or when its pool is available again.
func (g *Guest) DeleteDiskFile(path string) error {
	_, err := g.host.Pools.Delete(context.Background(), path)
	return err
}

// ReportSharedLeftover names a volume in a shared pool that this node forgets, because it cannot tell whether another uses it.
func (g *Guest) ReportSharedLeftover(path string) {
	if slices.ContainsFunc(g.Spec().SharedDisks(), func(d specs.Disk) bool { return g.DiskFile(d).Path == path }) {
		return
	}
	g.host.Pools.ReportLeft(path, fmt.Sprintf("an interrupted operation may have left it; delete it unless `vmctl vm show %s` lists it", g.Name()))
}

// DeleteUnusedDiskFiles deletes the files left over from moving disks to other files: the old file
// after a successful move, and the new file after a failed one. No move may be in progress.
func (g *Guest) DeleteUnusedDiskFiles() (err error) {
	unused := g.State().local.Unused
	if len(unused) == 0 { // a disk move lists each file in Unused before creating it, so there are no leftovers
		return nil
	}
	var done, used []string
	for _, d := range g.Spec().Disks {
		used = append(used, g.DiskFile(d).Path)
	}
	st, restoreFiles := g.State(), []string{} // files of a pending restore
	if restore := st.PendingRestore(); restore != nil {
		for _, d := range restore.Disks {
			restoreFiles = append(restoreFiles, d.Path)
		}
		for _, staged := range restore.Staged {
			restoreFiles = append(restoreFiles, staged.From)
		}
	}
	if needsPatches := st.PendingRestore() != nil || st.local.HasUnfinishedPatches(); needsPatches && !st.removed {
		for _, patch := range st.local.Restore.Patches {
			restoreFiles = append(restoreFiles, patch.From)
		}
	}
	for _, path := range unused {
		if slices.Contains(restoreFiles, path) {
			continue
		}
		// Only the spec of an owner with a lease is certainly current.
		switch shared := g.host.Pools.IsShared(g.host.Pools.Of(path)); {
		case slices.Contains(used, path):
			done = append(done, path)
			continue
		case shared && st.removed && st.local.DeletesShared:
		case shared && (st.removed || !st.IsOwner()):
			g.ReportSharedLeftover(path)
			done = append(done, path)
			continue
		case shared && !st.HasLease():
			continue
		}
		if failed := g.DeleteDiskFile(path); failed != nil {
			err = errors.Join(err, failed)
			continue
		}
		done = append(done, path)
	}
	if g.State().removed { // the local state is deleted with the guest
		return err
	}
	return errors.Join(err, g.UpdateLocalState(func(p *records.LocalState) {
		remaining := slices.Clone(p.Unused) // keep entries that were added meanwhile, even duplicates
		for _, path := range done {
			if i := slices.Index(remaining, path); i >= 0 {
				remaining = slices.Delete(remaining, i, i+1)
			}
		}
		p.Unused, p.PausedForRelocation = remaining, false
	}))
}

// OutdatedSuffix is appended to the name of a disk file that the user supplied (path=) while the
// disk's newer data is copied back to the original name.
const OutdatedSuffix = ".outdated"

// RecordUserSuppliedDiskFiles records the disk files that the user supplied (path=) for a guest
// that was created on this node. The owner calls it before the guest can migrate or fail over, so
// that the disks can later be copied back to those files.
func (g *Guest) RecordUserSuppliedDiskFiles() error {
	missing := func(p records.LocalState, d specs.Disk) bool {
		_, placed := p.DiskFiles()[d.Name]
		return d.Path != "" && !p.Replica && !placed
	}
	st := g.State()
	if !slices.ContainsFunc(st.record.Spec.Disks, func(d specs.Disk) bool { return missing(st.local, d) }) {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) {
		for _, d := range st.record.Spec.Disks {
			if missing(*p, d) {
				p.UseUserSuppliedDiskFile(d)
			}
		}
	})
}

// UndoUserDiskFileRenames undoes an interrupted attempt to copy a disk back to the file that the
// user supplied (path=). The attempt renamed that file with OutdatedSuffix, and
// UndoUserDiskFileRenames restores the original name. No disk relocation of the guest may be in
// progress.
func (g *Guest) UndoUserDiskFileRenames() (err error) {
	st := g.State()
	local := st.local
	var paths []string
	for _, f := range local.UserFiles {
		if f.Outdated {
			paths = append(paths, f.Path)
		}
	}
	for _, d := range st.record.Spec.Disks { // UserFiles does not list the path= file of a disk that was moved elsewhere
		if d.Path != "" && st.IsOwner() && g.DiskFile(d).Path != d.Path {
			paths = append(paths, d.Path)
		}
	}
	for _, path := range paths {
		target := disk.FollowSymlinks(path)
		if !slices.Contains(local.Unused, target) && disk.IsMissing(target) && !disk.IsMissing(target+OutdatedSuffix) {
			err = errors.Join(err, disk.DurableRenameNoReplace(target+OutdatedSuffix, target))
		}
	}
	return err
}

// MoveDiskFileOutOfGuestDir moves a disk file out of the guest's directory, so that it outlives the
// guest, and returns its path. A file that is elsewhere stays where it is.
func (g *Guest) MoveDiskFileOutOfGuestDir(diskName string, file vm.DiskFile) (string, error) {
	if filepath.Dir(file.Path) != g.Layout.DisksDir() {
		return file.Path, nil
	}
	path, err := g.pathToKeep(diskName, file)
	if err == nil {
		err = disk.DurableRenameNoReplace(file.Path, path)
	}
	if err != nil {
		return "", fmt.Errorf("move %s out of the guest's directory: %w", file.Path, err)
	}
	return path, nil
}

// LinkDiskFile gives a disk's file a second name, which no operation on the guest touches, and returns it.
func (g *Guest) LinkDiskFile(label string, file vm.DiskFile) (string, error) {
	path, err := g.pathToKeep(label, file)
	if err != nil {
		return "", err
	}

	err = os.Link(file.Path, path)
	if err != nil {
		return "", err
	}
	return path, disk.SyncDirectory(filepath.Dir(path))
}

// pathToKeep returns an unused path on the file system of a disk's file, outside the guest's directory.
func (g *Guest) pathToKeep(label string, file vm.DiskFile) (path string, err error) {
	dir := filepath.Dir(file.Path)
	if dir == g.Layout.DisksDir() {
		return g.pathInRemovedDir(label, file.Format)
	}
	return vm.UnusedDiskPath(dir, g.Name()+"-"+label, file.Format), nil
}

func (g *Guest) pathInRemovedDir(label, extension string) (string, error) {
	parent := filepath.Dir(filepath.Dir(g.Layout.State))
	ownMount, err := pool.OwnMountOfLocal(context.Background(), parent)
	if err != nil {
		return "", err
	}
	if ownMount != "" { // a rename cannot leave its mount
		parent = vm.GuestsDir(parent)
	}

	dir := filepath.Join(parent, "removed")
	err = errors.Join(os.MkdirAll(dir, 0o700), disk.SyncDirectory(parent))
	return vm.UnusedDiskPath(dir, g.Name()+"-"+label, extension), err
}
