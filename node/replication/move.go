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

// A disk moves in three steps, each of them on record before the next begins: the new file
// is one that may have to be deleted; the disk is the new file, and the old one may have
// to be deleted; nothing has to be. Whoever finds the guest later goes on from there.
//
// The replica counts all the time: the mirrors stay, and what the disk has does not change.

// Relocation is a disk of the guest on its way to another file.
type Relocation struct {
	Disk int // its place in the spec
	To   vm.DiskFile
	Size int64 // bytes, as the guest sees it
	Need int64 // bytes that it takes there at once
	// Return: To is the user's own file, whose outdated content is deleted at the end unless
	// Retain is set.
	Return, Retain bool
	// Tell hears how many bytes are copied, and of how many; Stood how long the running
	// guest has stood still for its new file.
	Tell  func(done, total int64)
	Stood func(time.Duration)
}

const (
	settleBound = 10 * time.Second       // for QEMU to let go of a file
	settleTries = 5                      // to close files that no disk is any more
	standBound  = 2 * time.Second        // for the rest of a copy while the guest stands still
	copyLook    = 200 * time.Millisecond // between two looks at how far a copy is
)

// Moves are those of a guest's disks, one at a time.
type Moves struct {
	side  *Side
	guest *state.Guest

	acting sync.Mutex // held by who moves a disk of the running guest, or ends a move

	mu      sync.Mutex
	under   bool // one is under way
	copying bool // of a guest that does not run

	background *background // the one under way, if no user waits for it
}

// Begin says whether no other disk of the guest is being moved; then End has to follow.
func (s *Moves) Begin() bool {
	s.Preempt()
	s.mu.Lock()
	defer s.mu.Unlock()
	free := !s.under
	s.under = true
	return free
}

// End allows the next one.
func (s *Moves) End() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.background != nil {
		close(s.background.done)
	}
	s.under, s.background = false, nil
}

// UnderWay says whether a disk of the guest is being moved.
func (s *Moves) UnderWay() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.under
}

// Move has a disk of the running guest go on in another file. Until that has everything,
// which is one durable step, the disk stays where it is, whatever ends.
func (s *Moves) Move(ctx context.Context, m *state.Machine, r Relocation) error {
	s.acting.Lock()
	defer s.acting.Unlock()
	if err := s.settle(ctx, m); err != nil { // what an earlier one has left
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
	case gone && r.Return: // the next sweep deletes only what this move has made
		return errors.New("the guest does not run here any more")
	case gone:
		return errors.Join(errors.New("the guest does not run here any more"), disk.Discard(r.To.Path))
	case err == nil:
		return fmt.Errorf("QEMU has kept the disk in %s", is.Path)
	}
	return err
}

// exchange has the guest stand still, as for a checkpoint, until its disk is the new file.
// It goes on only when QEMU has the file that is on record: else an agent that ended in
// between would leave one of them without what was written since.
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
		still := func(now state.State) error { // else the files here may be a replica's by now
			if now.Machine != m {
				return vm.ErrStopped
			}
			return nil
		}
		return s.guest.WritePlaceIf(still, s.relocate(r))
	})
}

// create makes the new file, with the content of an image if there is one. First it is on
// record as one that may have to be deleted.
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

// relocate is how the disk becomes the new file. A file that was there before the guest is
// its user's, and stays.
func (s *Moves) relocate(r Relocation) func(*records.Place) {
	d := s.guest.Spec().Disks[r.Disk]
	from := s.guest.Disk(d)
	return func(p *records.Place) {
		to := r.To
		if to == s.guest.Layout.Disk(d, p.Replica) { // where it was made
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

// found ends what an earlier agent has left of a move of a machine's disks.
func (s *Moves) found(ctx context.Context, m *state.Machine) {
	if len(s.guest.Now().Place.Unused) == 0 || !s.acting.TryLock() { // who moves one has done it
		return
	}
	defer s.acting.Unlock()
	if m.Adopted && s.guest.Spec().Protection.Level != vm.ProtectNone {
		// QEMU answers nobody while it waits for writes that the mirrors hold back.
		if err := s.side.detach(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
	}
	if err := s.settle(ctx, m); err != nil && ctx.Err() == nil {
		s.guest.Log.Warn("cannot end the move of a disk", "error", err)
	}
}

// settle ends what is left of a move of the running guest's disks, lets it go on if it
// stands still for that, and deletes the files that none of the disks is.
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

// goOn has these disks be in the files on record, and then the guest go on if it stands
// still for that. It tries until QEMU does it, or is gone. An error may be about what QEMU
// has open beside them.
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

// settleDisk has record and QEMU say the same of a disk, and says whether they do.
func (s *Moves) settleDisk(ctx context.Context, m *state.Machine, i int) (known bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, settleBound)
	defer cancel()
	d, name := s.guest.Spec().Disks[i], s.guest.Name()
	said := s.guest.Disk(d)
	is, err := m.SettleDisk(ctx, i, said.Path)
	if is.Path == "" || is.Path == said.Path {
		return is.Path != "", err
	}
	// It has what the guest writes.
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

// Sweep deletes what is left of moves of a guest that does not run.
func (s *Moves) Sweep() {
	s.mu.Lock()
	copying := s.copying
	s.mu.Unlock()
	if !copying {
		s.sweep()
	}
}

// ErrStarted says that a guest was started, or given away, while its disk was copied.
var ErrStarted = errors.New("the guest was started, or moved to the other node, meanwhile")

// still says whether the guest stays off for now, and is this node's.
func still(now state.State) error {
	comes := now.Wanted() && time.Until(now.Hold) <= 0
	if comes || now.Running() || now.Starting || !now.Mine() || now.Taking != nil || now.Gone {
		return ErrStarted
	}
	return nil
}

// MoveStopped has a disk of a guest that does not run be in another file. Whoever starts
// the guest meanwhile does not wait: the disk stays where it is.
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

// Beside makes files that are to become disks of the guest, whatever it does meanwhile. fill
// writes them, and decides. What is no disk of the guest afterwards, and is not on record as
// one that will be, is deleted.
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
