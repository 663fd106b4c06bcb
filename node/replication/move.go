package replication

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// A disk relocation has three steps, each recorded durably before the next begins:
//   - The new file is listed in Unused, the files that may have to be deleted.
//   - The disk switches to the new file, and the old file is listed in Unused.
//   - The unused file is deleted and the list is cleared.
//
// After a crash the next agent continues from the recorded step. The replica stays in sync
// throughout, because the mirrors keep running and the disk's content does not change.

// Relocation describes moving one of the guest's disks to another file on the same host.
type Relocation struct {
	Disk int // index in the spec
	To   vm.DiskFile
	Size int64 // virtual size in bytes
	Need int64 // bytes allocated up front at the destination
	// ToUserFile is set if To is the user's own path= file. Its outdated content is deleted at the
	// end unless KeepOutdated is set.
	Return, Retain bool
	// OnProgress receives the bytes copied and the total. OnDowntime receives how long a running
	// guest was paused to switch files.
	Tell  func(done, total int64)
	Stood func(time.Duration)
}

const (
	settleBound = 10 * time.Second       // for QEMU to release a file
	settleTries = 5                      // attempts to close files that are no longer disks
	standBound  = 2 * time.Second        // to finish the copy while the guest is paused
	copyLook    = 200 * time.Millisecond // between progress reports
)

// Relocator relocates the disks of one guest, one at a time. Snapshots and restores also take its
// reservation (TryBegin), so that they do not overlap with a relocation.
type Moves struct {
	side  *Side
	guest *state.Guest

	acting sync.Mutex // held while relocating a running guest's disk or cleaning up

	mu      sync.Mutex
	under   bool // the reservation is taken
	copying bool // files are being written outside QEMU; do not sweep

	background *background // the current relocation, if it is preemptible
}

// TryBegin preempts any background relocation and tries to reserve the guest's disks. If it returns
// true, the caller must call End.
func (s *Moves) Begin() bool {
	s.Preempt()
	s.mu.Lock()
	defer s.mu.Unlock()
	free := !s.under
	s.under = true
	return free
}

// End releases the reservation taken by TryBegin or TryBeginBackground.
func (s *Moves) End() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.background != nil {
		close(s.background.done)
	}
	s.under, s.background = false, nil
}

// IsBusy reports whether the guest's disks are reserved.
func (s *Moves) UnderWay() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.under
}

// RelocateLive moves a disk of the running guest to another file. The switch is one durable step
// after the copy is complete. If QEMU, the agent or the host dies before that step, the disk stays
// in its old file.
func (s *Moves) Move(ctx context.Context, m *state.Machine, r Relocation) error {
	s.acting.Lock()
	defer s.acting.Unlock()
	if err := s.settle(ctx, m); err != nil { // clean up after an earlier relocation
		return err
	}
	err := s.create(ctx, r, "")
	if err == nil {
		err = m.CopyDisk(ctx, r.Disk, r.To, r.Tell)
	}
	if err == nil {
		err = s.exchange(ctx, m, r)
	}
	gone := m.Dying(ctx, err)
	if !gone {
		gone = m.Dying(ctx, s.settle(context.WithoutCancel(ctx), m))
	}
	is := s.guest.Disk(s.guest.Spec().Disks[r.Disk])
	switch {
	case is == r.To:
		return s.reseal(r)
	case gone && r.Return: // the next sweep deletes only this relocation's files
		return errors.New("the guest does not run here any more")
	case gone:
		return errors.Join(errors.New("the guest does not run here any more"), disk.Discard(r.To.Path))
	case err == nil:
		return fmt.Errorf("QEMU has kept the disk in %s", is.Path)
	}
	return err
}

// pivot pauses the guest, as for a checkpoint, and switches the disk to the new file. The guest
// resumes only once QEMU uses the recorded file. Otherwise an agent crash in between could leave
// one of the two files without the latest writes.
func (s *Moves) exchange(ctx context.Context, m *state.Machine, r Relocation) error {
	return m.Exclusive(ctx, func(ctx context.Context) (err error) {
		doing, err := m.Doing(ctx)
		if err != nil {
			return err
		}
		began, runs := time.Now(), doing == string(vm.StateRunning)
		if runs {
			if err := s.guest.WritePlace(func(p *records.Place) { p.Standing = true }); err != nil {
				return err
			}
		}
		defer func() {
			if err = errors.Join(err, s.goOn(context.WithoutCancel(ctx), m, r.Disk)); runs {
				r.Stood(time.Since(began))
			}
		}()
		bound, cancel := context.WithTimeout(ctx, standBound)
		defer cancel()
		if err := m.StandStill(bound); err != nil {
			return err
		}
		if err := m.FinishDisk(bound, r.Disk); err != nil {
			return err
		}
		still := func(now state.State) error { // otherwise the files may be a replica by now
			if now.Machine != m {
				return vm.ErrStopped
			}
			return nil
		}
		return s.guest.WritePlaceIf(still, s.relocate(r))
	})
}

// create creates the destination file and, if image is not empty, copies image into it. The file is
// first recorded as unused, so that it is deleted after a crash.
func (s *Moves) create(ctx context.Context, r Relocation, image string) (err error) {
	path := r.To.Path
	if r.Return {
		if path, err = vacate(path); err != nil {
			return err
		}
	}
	if err := s.guest.WritePlace(func(p *records.Place) { p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], path) }); err != nil {
		return err
	}
	d := s.guest.Spec().Disks[r.Disk]
	if image != "" {
		if err := s.side.host.Runner.Vet(s.guest, d); err != nil {
			return err
		}
	}
	err = disk.Tool{Path: s.side.host.Runner.Host.QEMUImg}.Create(ctx, disk.Request{
		Path: path, Format: r.To.Format, Size: r.Size, Preallocate: d.Preallocate,
		Image: image, ImageFormat: s.guest.Disk(d).Format, ImageShared: true,
	})
	if err != nil || !r.Return {
		return err
	}
	return disk.CopyAccess(path+state.OutdatedSuffix, path)
}

// commitFunc returns the state update that switches the disk to the new file. The old file is
// marked for deletion unless it is the user's own path= file.
func (s *Moves) relocate(r Relocation) func(*records.Place) {
	d := s.guest.Spec().Disks[r.Disk]
	from := s.guest.Disk(d)
	return func(p *records.Place) {
		to := r.To
		if to == s.guest.Layout.Disk(d, p.Replica) { // back at its default path
			to = vm.DiskFile{}
		}
		p.SetMoved(d.Name, to)
		if r.Return {
			useUserFile(p, d)
			if !r.Retain {
				p.Unused = append(p.Unused, disk.Target(d.Path)+state.OutdatedSuffix)
			}
		}
		if from.Path != d.Path {
			p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], from.Path)
		}
	}
}

// recoverInterrupted cleans up a relocation that a previous agent left unfinished.
func (s *Moves) found(ctx context.Context, m *state.Machine) {
	if len(s.guest.Now().Place.Unused) == 0 || !s.acting.TryLock() { // a running relocation has already cleaned up
		return
	}
	defer s.acting.Unlock()
	if m.Adopted && s.guest.Spec().Protection.Level != vm.ProtectNone {
		// QEMU's monitor blocks while it waits for writes that the mirrors hold back.
		if err := s.side.detach(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
	}
	if err := s.settle(ctx, m); err != nil && ctx.Err() == nil {
		s.guest.Log.Warn("cannot end the move of a disk", "error", err)
	}
}

// settle completes or rolls back an unfinished relocation of the running guest's disks. It resumes
// the guest if the relocation paused it, and deletes the unused files.
func (s *Moves) settle(ctx context.Context, m *state.Machine) error {
	if len(s.guest.Now().Place.Unused) == 0 {
		return nil
	}
	var all []int
	for i := range s.guest.Spec().Disks {
		all = append(all, i)
	}
	for tries := 1; ; tries++ {
		err := s.goOn(ctx, m, all...)
		if err == nil {
			s.sweep()
			return nil
		}
		if tries == settleTries || ctx.Err() != nil || errors.Is(err, vm.ErrClosed) {
			return err
		}
		task.Pause(ctx, time.Second)
	}
}

// settleAndResume makes QEMU use the recorded files for the given disks, then resumes the guest if
// a relocation paused it. It retries until QEMU complies or exits. An error may only mean that QEMU
// could not close a leftover file.
func (s *Moves) goOn(ctx context.Context, m *state.Machine, disks ...int) (rest error) {
	for _, i := range disks {
		for {
			known, err := s.settleDisk(ctx, m, i)
			if known {
				rest = errors.Join(rest, err)
				break
			}
			if ctx.Err() != nil || errors.Is(err, vm.ErrClosed) {
				return err
			}
			s.guest.Log.Warn("cannot end the move of a disk; vmctl tries again", "error", err)
			task.Pause(ctx, time.Second)
		}
	}
	now := s.guest.Now()
	if !now.Place.Standing {
		return rest
	}
	if now.Record.Paused == nil || !*now.Record.Paused {
		if err := m.Continue(ctx); err != nil {
			return err
		}
	}
	return errors.Join(rest, s.guest.WritePlace(func(p *records.Place) { p.Standing = false }))
}

// settleDisk makes the record and QEMU agree on the file of disk i, and reports whether they do.
func (s *Moves) settleDisk(ctx context.Context, m *state.Machine, i int) (known bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, settleBound)
	defer cancel()
	d, name := s.guest.Spec().Disks[i], s.guest.Name()
	said := s.guest.Disk(d)
	is, err := m.SettleDisk(ctx, i, said.Path)
	if is.Path == "" || is.Path == said.Path {
		return is.Path != "", err
	}
	// QEMU's file wins, because it has the guest's latest writes.
	s.side.host.Journal.Record(events.Warning, "disk-elsewhere", name, fmt.Sprintf("disk %s of %s is in %s, and not in %s", d.Name, name, is.Path, said.Path))
	failed := s.guest.WritePlace(func(p *records.Place) {
		if p.SetMoved(d.Name, is); is.Path == d.Path {
			useUserFile(p, d)
		}
		if said.Path != d.Path {
			p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], said.Path)
		}
	})
	return failed == nil, errors.Join(err, failed)
}

func (s *Moves) sweep() {
	if err := s.guest.SweepUnused(); err != nil {
		s.guest.Log.Warn("cannot delete what is left of the move of a disk; vmctl tries again", "error", err)
	}
}

// Sweep deletes the files left over from relocations of a stopped guest, unless a copy is running.
func (s *Moves) Sweep() {
	s.mu.Lock()
	copying := s.copying
	s.mu.Unlock()
	if !copying {
		s.sweep()
	}
}

// ErrStarted is returned when a guest is started or changes owner while its disks are read offline.
var ErrStarted = errors.New("the guest was started, or moved to the other node, meanwhile")

// checkStillStopped returns ErrStarted unless this node owns the guest, and the guest is stopped
// and not about to start.
func still(now state.State) error {
	comes := now.Wanted() && time.Until(now.Hold) <= 0
	if comes || now.Running() || now.Starting || !now.Mine() || now.Taking != nil || now.Gone {
		return ErrStarted
	}
	return nil
}

// RelocateOffline moves a disk of a stopped guest to another file. It does not block a start of the
// guest: the relocation then fails with ErrStarted and the disk stays in its old file.
func (s *Moves) MoveStopped(ctx context.Context, r Relocation) error {
	s.setCopying(true)
	defer s.sweep()
	defer s.setCopying(false)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		if s.guest.Await(ctx, func(now *state.State) bool { return still(*now) != nil }) == nil {
			cancel(ErrStarted)
		}
	})()
	from := s.guest.Disk(s.guest.Spec().Disks[r.Disk]).Path
	taken, err := disk.Taken(from)
	if err != nil {
		return err
	}
	watched := task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, copyLook, func() { r.Tell(min(disk.Made(r.To.Path), taken), taken) })
	})
	err = s.create(ctx, r, from)
	watched()
	if err != nil {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return err
	}
	r.Tell(taken, taken)
	s.guest.Ledger().Verify()
	if err := s.guest.WritePlaceIf(still, s.relocate(r)); err != nil {
		return err
	}
	return s.reseal(r)
}

// reseal tells the ledger that the new file of a disk has the content of the old one.
func (s *Moves) reseal(r Relocation) error {
	return s.guest.Ledger().Reseal(s.guest.Spec().Disks[r.Disk].Name)
}

// StageFiles calls fill to write files that are to become disks of the guest, which may be running
// or stopped. fill also commits the files. Afterwards any of paths that is neither a disk nor
// recorded as a future disk is deleted.
func (s *Moves) Beside(ctx context.Context, paths []string, fill func(context.Context) error) error {
	s.acting.Lock()
	defer s.acting.Unlock()
	s.setCopying(true)
	defer s.sweep()
	defer s.setCopying(false)
	if err := s.guest.WritePlace(func(p *records.Place) { p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], paths...) }); err != nil {
		return err
	}
	return fill(ctx)
}

func (s *Moves) setCopying(copying bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.copying = copying
}
