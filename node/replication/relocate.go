package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// A disk relocation has three steps, each recorded durably before the next begins:
//   - The new file is listed in records.LocalState.Unused, the files that may have to be deleted.
//   - The disk switches to the new file, and the old file is listed in Unused.
//   - The unused file is deleted and the list is cleared.
//
// After a crash the next agent continues from the recorded step. The replica stays in sync
// throughout, because the mirrors keep running and the disk's content does not change.

// DiskRelocation describes moving one of the guest's disks to another file on the same host.
type DiskRelocation struct {
	Disk          int // index in the spec
	To            vm.DiskFile
	Size          int64 // virtual size in bytes
	RequiredBytes int64 // bytes allocated up front at the destination
	// ToUserFile is set if To is the file that the user originally supplied (path=). That file's
	// old content is deleted after the move, unless KeepOldUserFile is set.
	ToUserFile, KeepOldUserFile bool
	// NewSpec replaces the disk's spec in a move into or out of a shared pool, and is nil otherwise.
	NewSpec *specs.Disk
	// OnProgress receives the bytes copied and the total. OnDowntime receives how long a running
	// guest was paused to switch files.
	OnProgress func(done, total int64)
	OnDowntime func(time.Duration)
}

const (
	releaseFileTimeout   = 10 * time.Second       // how long QEMU may take to close a file
	maxSettleAttempts    = 5                      // how often to try to make QEMU close the files left over from a move
	pivotTimeout         = 2 * time.Second        // how long the guest may be paused for the end of the copy
	copyProgressInterval = 200 * time.Millisecond // time between progress reports
)

// DiskRelocator moves the disks of one guest to other files on the same host, one at a time. Its caller must have
// reserved the guest's disks, so that a relocation does not overlap with a snapshot or restore.
type DiskRelocator struct {
	guest *state.Guest
	host  *Service

	eligibility interface {
		markOutdated(ctx context.Context) error
	}

	opMu    sync.Mutex  // held while relocating a running guest's disk or cleaning up
	copying atomic.Bool // files are being written outside QEMU, so unused files must not be deleted
}

// RelocateLive moves a disk of the running guest to another file. The switch is one durable step
// after the copy is complete. If QEMU, the agent or the host dies before that step, the disk stays
// in its old file.
func (s *DiskRelocator) RelocateLive(ctx context.Context, m *state.Machine, r DiskRelocation) error {
	s.opMu.Lock()
	defer s.opMu.Unlock()
	if err := s.settle(ctx, m); err != nil { // clean up after an earlier relocation
		return err
	}
	err := s.startLive(ctx, m, r)
	if err == nil {
		err = s.pivot(ctx, m, r)
	}
	exited := m.IsCausedByQEMUExit(ctx, err)
	if !exited {
		exited = m.IsCausedByQEMUExit(ctx, s.settle(context.WithoutCancel(ctx), m))
	}
	current := s.guest.DiskFile(s.guest.Spec().Disks[r.Disk])
	switch {
	case current == r.To:
		return s.updateFingerprint(r)
	case exited && r.ToUserFile: // leave the path= file alone; the next cleanup deletes only what this relocation created
		return errors.New("the guest does not run here any more")
	case exited:
		return errors.Join(errors.New("the guest does not run here any more"), disk.Remove(r.To.Path))
	case err == nil:
		return fmt.Errorf("QEMU has kept the disk in %s", current.Path)
	}
	return err
}

// pivot pauses the guest, finishes the copy and switches the disk to the new file. The guest stays
// paused until QEMU and the agent's database name the same file. Otherwise, after a crash, the
// database could name a file that lacks the latest writes.
func (s *DiskRelocator) pivot(ctx context.Context, m *state.Machine, r DiskRelocation) error {
	if err := s.announce(r); err != nil {
		return err
	}
	return m.WithRunStateLock(ctx, func(ctx context.Context) (err error) {
		status, err := m.QueryStatus(ctx)
		if err != nil {
			return err
		}
		began, wasRunning := time.Now(), status == string(vm.StateRunning)
		if wasRunning {
			if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.PausedForRelocation = true }); err != nil {
				return err
			}
		}
		defer func() {
			if err = errors.Join(err, s.settleAndResume(context.WithoutCancel(ctx), m, r.Disk)); wasRunning {
				r.OnDowntime(time.Since(began))
			}
		}()
		timeoutCtx, cancel := context.WithTimeout(ctx, pivotTimeout)
		defer cancel()
		if err := m.StopCPUs(timeoutCtx); err != nil {
			return err
		}
		if err := m.FinishRelocationCopy(timeoutCtx, r.Disk); err != nil {
			return err
		}
		// If this QEMU has exited, the partner may own the guest and be replicating into these files.
		return s.guest.UpdateLocalStateIf(checkStillRunsIn(m), s.commitFunc(r))
	})
}

// checkStillRunsIn returns a check that fails with vm.ErrStopped once m no longer runs the guest.
func checkStillRunsIn(m *state.Machine) func(state.State) error {
	return func(now state.State) error {
		if now.Machine() != m {
			return vm.ErrStopped
		}
		return nil
	}
}

// startLive creates the destination file and copies the running guest's disk to it, except for the
// guest's latest writes.
func (s *DiskRelocator) startLive(ctx context.Context, m *state.Machine, r DiskRelocation) error {
	path, err := s.recordDestination(r)
	if err != nil {
		return err
	}
	options := s.createOptions(r, path)
	from := s.guest.DiskFile(s.guest.Spec().Disks[r.Disk])
	// qemu-img cannot read a qcow2 image that QEMU is changing. The mirror job would fill a thin volume with zeroes.
	allocated, err := disk.AllocatedBytes(from.Path)
	if err != nil || from.Format != specs.FormatRaw || !isMostlyHoles(r.Size, allocated) && !disk.IsThinVolume(path) {
		if err := s.create(ctx, r, options); err != nil {
			return err
		}
		return m.StartRelocation(ctx, r.Disk, r.To, r.OnProgress)
	}
	options.WriteThrough = true
	return m.StartRelocationByCopy(ctx, r.Disk, r.To, func() (int64, error) {
		return s.copyImage(ctx, r, options, checkStillRunsIn(m))
	})
}

// isMostlyHoles reports whether QEMU's mirror job would spend about as long on a disk's holes as on
// its data.
func isMostlyHoles(size, allocated int64) bool { return size > 8*allocated+1<<30 }

// recordDestination records the destination file as unused, so that it is deleted after a crash,
// and returns its path.
func (s *DiskRelocator) recordDestination(r DiskRelocation) (path string, err error) {
	if path = r.To.Path; r.ToUserFile {
		if path, err = renameOutdated(path); err != nil {
			return "", err
		}
	}
	return path, s.guest.UpdateLocalState(func(p *records.LocalState) { p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], path) })
}

// createOptions describes an empty destination file at path.
func (s *DiskRelocator) createOptions(r DiskRelocation, path string) disk.CreateOptions {
	return disk.CreateOptions{Path: path, Format: r.To.Format, Size: r.Size, Preallocate: s.guest.Spec().Disks[r.Disk].Preallocate}
}

// create creates the destination file, which recordDestination must have recorded.
func (s *DiskRelocator) create(ctx context.Context, r DiskRelocation, options disk.CreateOptions) error {
	err := s.host.qemuImg(s.guest).Create(ctx, options)
	if err != nil || !r.ToUserFile {
		return err
	}
	return disk.CopyPermissions(options.Path+state.OutdatedSuffix, options.Path)
}

// copyImage creates the destination file as a copy of the disk's data, and returns the size of that
// data. It gives up as soon as check returns an error for the guest's state.
func (s *DiskRelocator) copyImage(
	ctx context.Context, r DiskRelocation, options disk.CreateOptions, check func(state.State) error,
) (allocated int64, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		var cause error
		if s.guest.Await(ctx, func(now *state.State) bool { cause = check(*now); return cause != nil }) == nil {
			cancel(cause)
		}
	})()
	d := s.guest.Spec().Disks[r.Disk]
	from := s.guest.DiskFile(d)
	if allocated, err = disk.AllocatedBytes(from.Path); err != nil {
		return 0, err
	}
	if err := s.host.Runner.CheckDiskBackingFilesAllowed(s.guest, d); err != nil {
		return 0, err
	}
	options.Image, options.ImageFormat, options.AllowImageWriters = from.Path, from.Format, true
	stopProgress := task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, copyProgressInterval, func() { r.OnProgress(min(disk.BytesAllocatedDuringCreate(r.To.Path), allocated), allocated) })
	})
	err = s.create(ctx, r, options)
	stopProgress()
	if err != nil {
		if ctx.Err() != nil {
			return 0, context.Cause(ctx)
		}
		return 0, err
	}
	r.OnProgress(allocated, allocated)
	return allocated, nil
}

// commitFunc returns the state update that switches the disk to the new file. The old file is
// marked for deletion unless it is the user's own path= file.
func (s *DiskRelocator) commitFunc(r DiskRelocation) func(*records.LocalState) {
	d := s.guest.Spec().Disks[r.Disk]
	from := s.guest.DiskFile(d)
	return func(p *records.LocalState) {
		to := r.To
		if to == s.guest.Layout.DiskFile(d, p.Replica) { // back at its default path
			to = vm.DiskFile{}
		}
		p.SetDiskFile(d.Name, to)
		if r.ToUserFile {
			useUserFile(p, d)
			if !r.KeepOldUserFile {
				p.Unused = append(p.Unused, disk.FollowSymlinks(d.Path)+state.OutdatedSuffix)
			}
		}
		if from.Path != d.Path {
			p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], from.Path)
		}
	}
}

// recoverInterrupted cleans up a relocation that a previous agent left unfinished.
func (s *DiskRelocator) recoverInterrupted(ctx context.Context, m *state.Machine) {
	if len(s.guest.State().LocalState().Unused) == 0 || !s.opMu.TryLock() { // a running relocation holds opMu and has already cleaned up
		return
	}
	defer s.opMu.Unlock()
	if m.StartedByPreviousAgent && s.guest.Spec().Protection.Level != specs.ProtectNone {
		// Mark the replica outdated so that mirrored writes complete without the partner. QEMU's
		// monitor would block while such writes are pending.
		if err := s.eligibility.markOutdated(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
	}
	if err := s.settle(ctx, m); err != nil && ctx.Err() == nil {
		s.guest.Log.Warn("cannot clean up an interrupted disk move", "error", err)
	}
}

// settle completes or rolls back an unfinished relocation of the running guest's disks. It resumes
// the guest if the relocation paused it, and deletes the unused files.
func (s *DiskRelocator) settle(ctx context.Context, m *state.Machine) error {
	if len(s.guest.State().LocalState().Unused) == 0 {
		return nil
	}
	var all []int
	for i, d := range s.guest.Spec().Disks {
		if !d.IsShared() {
			all = append(all, i)
		}
	}
	for tries := 1; ; tries++ {
		err := s.settleAndResume(ctx, m, all...)
		if err == nil {
			s.sweep()
			return nil
		}
		if tries == maxSettleAttempts || ctx.Err() != nil || errors.Is(err, vm.ErrMonitorClosed) {
			return err
		}
		wait.Sleep(ctx, time.Second)
	}
}

// settleAndResume makes QEMU use the files that the agent's database names for the given disks, and
// then resumes the guest if a relocation paused it. It retries until QEMU complies or exits. An
// error does not imply a failed switch: QEMU may merely have failed to close a leftover file.
func (s *DiskRelocator) settleAndResume(ctx context.Context, m *state.Machine, disks ...int) (cleanupErr error) {
	for _, i := range disks {
		for {
			settled, err := s.settleDisk(ctx, m, i)
			if settled {
				cleanupErr = errors.Join(cleanupErr, err, s.followFlash(i))
				break
			}
			if ctx.Err() != nil || errors.Is(err, vm.ErrMonitorClosed) {
				return err
			}
			s.guest.Log.Warn("cannot finish the disk move; retrying", "error", err)
			wait.Sleep(ctx, time.Second)
		}
	}
	now := s.guest.State()
	if !now.LocalState().PausedForRelocation {
		return cleanupErr
	}
	if now.Record().Paused == nil || !*now.Record().Paused {
		if err := m.ResumeCPUs(ctx); err != nil {
			return err
		}
	}
	return errors.Join(cleanupErr, s.guest.UpdateLocalState(func(p *records.LocalState) { p.PausedForRelocation = false }))
}

// followFlash has the guard sync the present file of disk i, if that holds the UEFI variables.
func (s *DiskRelocator) followFlash(i int) error {
	d := s.guest.Spec().Disks[i]
	if d.Bus != specs.BusFirmware {
		return nil
	}
	return s.guest.Layout.LinkFlashImage(s.guest.DiskFile(d).Path)
}

// settleDisk makes the stored state and QEMU agree on the file of disk i, and reports whether they
// do.
func (s *DiskRelocator) settleDisk(ctx context.Context, m *state.Machine, i int) (settled bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, releaseFileTimeout)
	defer cancel()
	d, name := s.guest.Spec().Disks[i], s.guest.Name()
	recorded := s.guest.DiskFile(d)
	actual, err := m.CommitOrAbortRelocation(ctx, i, recorded.Path)
	if actual.Path == "" || actual.Path == recorded.Path {
		return actual.Path != "", err
	}
	// QEMU uses another file than the stored state names. Store QEMU's file, because it has the
	// guest's latest writes.
	text := fmt.Sprintf("disk %s of %s is in %s, and not in %s", d.Name, name, actual.Path, recorded.Path)
	s.host.Journal.Record(events.Warning, "disk-elsewhere", name, text)
	writeErr := s.guest.UpdateLocalState(func(p *records.LocalState) {
		if p.SetDiskFile(d.Name, actual); actual.Path == d.Path {
			useUserFile(p, d)
		}
		if recorded.Path != d.Path {
			p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], recorded.Path)
		}
	})
	return writeErr == nil, errors.Join(err, writeErr)
}

func (s *DiskRelocator) sweep() {
	if err := s.guest.DeleteUnusedDiskFiles(); err != nil {
		s.guest.Log.Warn("cannot delete the files left over from a disk move; will retry", "error", err)
	}
}

// RemoveLeftoverFiles deletes the files left over from relocations of a stopped guest, unless a
// copy is running.
func (s *DiskRelocator) RemoveLeftoverFiles() {
	if !s.copying.Load() {
		s.sweep()
	}
}

// ErrGuestNoLongerStopped is returned when a guest is started or changes owner while its disks are read offline.
var ErrGuestNoLongerStopped = errors.New("the guest was started or migrated to another node in the meantime")

// checkStillStopped returns ErrGuestNoLongerStopped unless this node owns the guest, and the guest is stopped
// and not about to start.
func checkStillStopped(now state.State) error {
	startDue := now.ShouldRun() && time.Until(now.NoStartBefore()) <= 0
	if startDue || now.IsRunning() || now.Starting() || !now.IsOwner() || now.PendingFailover() != nil || now.Removed() {
		return ErrGuestNoLongerStopped
	}
	return nil
}

// RelocateOffline moves a disk of a stopped guest to another file. It does not block a start of the
// guest: the relocation then fails with ErrGuestNoLongerStopped and the disk stays in its old file.
func (s *DiskRelocator) RelocateOffline(ctx context.Context, r DiskRelocation) error {
	s.copying.Store(true)
	defer s.sweep()
	defer s.copying.Store(false)
	checkUnwritten := s.guest.WatchForWriters(s.guest.Spec().Disks[r.Disk])
	check := func() error { return cmp.Or(checkStillStopped(s.guest.State()), checkUnwritten()) }
	if err := check(); err != nil {
		return err
	}
	path, err := s.recordDestination(r)
	if err != nil {
		return err
	}
	if _, err := s.copyImage(ctx, r, s.createOptions(r, path), checkStillStopped); err != nil {
		return err
	}
	if err := check(); err != nil {
		return err
	}
	if r.NewSpec != nil {
		return s.commitSharedMove(r)
	}
	s.guest.Ledger().InvalidateModifiedImages()
	if err := s.announce(r); err != nil {
		return err
	}
	if err := s.guest.UpdateLocalStateIf(checkStillStopped, s.commitFunc(r)); err != nil {
		return err
	}
	return s.updateFingerprint(r)
}

// commitSharedMove switches a stopped guest to the new copy of a disk that enters or leaves a shared pool.
// Storing the spec decides which copy counts, and the next sweep deletes the other.
func (s *DiskRelocator) commitSharedMove(r DiskRelocation) error {
	d := s.guest.Spec().Disks[r.Disk]
	from := s.guest.DiskFile(d)
	if err := s.guest.Ledger().Invalidate("disk " + d.Name + " was moved into or out of a shared pool"); err != nil {
		return err
	}
	err := s.guest.UpdateLocalStateIf(checkStillStopped, func(p *records.LocalState) {
		if p.Sizes = nil; from.Path != d.Path {
			p.Unused = append(slices.Clone(p.Unused), from.Path)
		}
		if !r.NewSpec.IsShared() {
			p.SetDiskFile(d.Name, r.To)
		}
	})
	if err != nil {
		return err
	}
	started := false
	err = s.guest.UpdateRecord(func(record *records.Guest) {
		if started = record.Run; !started {
			record.Spec.Disks = slices.Clone(record.Spec.Disks)
			record.Spec.Disks[r.Disk] = *r.NewSpec
		}
	})
	if started {
		err = ErrGuestNoLongerStopped
	}
	if s.guest.Spec().Disks[r.Disk].IsShared() {
		err = errors.Join(err, s.guest.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile(d.Name, vm.DiskFile{}) }))
	}
	return err
}

func (s *DiskRelocator) announce(r DiskRelocation) error {
	return s.guest.Ledger().AnnounceImageMove(s.guest.Spec().Disks[r.Disk].Name, r.To.Path)
}

// updateFingerprint tells the ledger that the new file of a disk has the content of the old one.
func (s *DiskRelocator) updateFingerprint(r DiskRelocation) error {
	return s.guest.Ledger().UpdateImageFingerprint(s.guest.Spec().Disks[r.Disk].Name)
}

// CreateFilesWithCleanup calls writeFiles to create new disk files at paths. The guest may be running or
// stopped. writeFiles must also record each file as a disk of the guest or of its pending snapshot
// restore, because CreateFilesWithCleanup afterwards deletes every path that is not so recorded.
func (s *DiskRelocator) CreateFilesWithCleanup(ctx context.Context, paths []string, writeFiles func(context.Context) error) error {
	s.opMu.Lock()
	defer s.opMu.Unlock()
	s.copying.Store(true)
	defer s.sweep()
	defer s.copying.Store(false)
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], paths...) }); err != nil {
		return err
	}
	return writeFiles(ctx)
}

// If a disk that the user supplied (path=) was replicated into another file, it is later copied
// back by an ordinary disk relocation. The user's outdated file is renamed first, and is deleted
// only after the copy is complete under the original name.

// renameOutdated renames the user's outdated file and returns the path at which to create its
// successor.
func renameOutdated(path string) (string, error) {
	target := disk.FollowSymlinks(path)
	if disk.IsMissing(target) {
		return target, nil
	}
	if outdated := target + state.OutdatedSuffix; !disk.IsMissing(outdated) { // move an older renamed file aside, because this relocation must not delete it
		if err := disk.DurableRenameNoReplace(outdated, disk.UnusedPath(target+".old")); err != nil {
			return "", err
		}
	}
	return target, disk.DurableRenameNoReplace(target, target+state.OutdatedSuffix)
}

// useUserFile records that a disk is in the user's path= file, and removes that file from the list
// of files to delete.
func useUserFile(p *records.LocalState, d specs.Disk) {
	p.UseUserSuppliedDiskFile(d)
	target := disk.FollowSymlinks(d.Path)
	p.Unused = slices.DeleteFunc(slices.Clone(p.Unused), func(path string) bool { return path == target })
}
