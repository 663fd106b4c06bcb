package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"reflect"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/memory"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Restorer groups the methods that restore a guest from a snapshot.
type Restoring struct{ *Guest }

// startPending carries out the pending restore, if there is one. It returns a nil machine if the
// guest must be booted, which includes snapshots whose memory is absent or unusable.
func (g Restoring) goOn(ctx context.Context) (*state.Machine, error) {
	now := g.Now()
	restore := now.Restoring()
	if restore == nil {
		if now.Place.Restore != nil { // obsolete: another node has run the guest since
			return nil, g.WritePlace(func(p *records.Place) { p.Restore = nil })
		}
		return nil, nil
	}
	if err := g.take(*restore); err != nil {
		return nil, err
	}
	if !restore.Memory {
		return nil, nil
	}
	began := time.Now()
	m, err := g.resume(ctx, *restore)
	if ctx.Err() != nil || errors.Is(err, run.ErrUnleased) || errors.Is(err, vm.ErrLacks) || errors.Is(err, vm.ErrNoRoom) {
		return nil, err // not the snapshot's fault, so keep the restore pending
	}
	name := g.Name()
	if err != nil {
		g.host.Journal.Record(events.Warning, "snapshot-booted", name, fmt.Sprintf("%s boots from the disks of snapshot %s, because its memory cannot be used: %s", name, restore.Name, events.OneLine(err.Error())))
		return nil, g.WritePlace(func(p *records.Place) { p.Restore, p.Resuming = nil, "" })
	}
	g.host.Journal.Record(events.Info, "guest-restored", name, fmt.Sprintf("%s goes on from snapshot %s, within %d ms", name, restore.Name, time.Since(began).Milliseconds()))
	return m, nil
}

// applyDisks installs the snapshot's spec and disks in the stopped guest. It is idempotent. For a
// snapshot without memory, this completes the restore.
func (g Restoring) take(restore records.Restore) error {
	epoch := g.Now().Epoch
	if err := g.Ledger().Invalidate("the disks were restored from snapshot " + restore.Name); err != nil {
		return fmt.Errorf("restore %s: %w", g.Name(), err)
	}
	for _, staged := range restore.Staged {
		if err := disk.Replace(staged.From, staged.To); err != nil {
			return fmt.Errorf("restore %s: %w", g.Name(), err)
		}
	}
	err := g.Write(func(r *records.Guest) { r.Spec, r.Paused, r.Snapshots = restore.Spec, nil, restore.From })
	if err == nil {
		err = g.WritePlace(func(p *records.Place) {
			restore.Take(p)
			p.Epoch, p.From, p.Left, p.Arriving = epoch, nil, nil, nil
		})
	}
	if err != nil {
		return fmt.Errorf("restore %s: %w", g.Name(), err)
	}
	return nil
}

// finishInterrupted completes the restore of a guest that stays stopped. Until then, its disks
// may be the old ones, or a mixture of old and new ones, under the snapshot's spec.
func (g Restoring) finishInterrupted() error {
	now := g.Now()
	if restore := now.Restoring(); restore != nil && !now.Handing && !now.Wanted() {
		return g.take(*restore)
	}
	return nil
}

// readMemory writes the snapshot's memory to file and returns whether the guest was running, the
// capture time and the device state. live maps file if the file still holds the guest's previous
// memory, and is nil otherwise.
func (g Restoring) readMemory(ctx context.Context, from records.Restore, file *memory.File, live *memory.Image) (ran bool, captured time.Time, devices []byte, err error) {
	open := g.host.Snapshots.Shelf
	if from.Place != "" {
		open = func(ctx context.Context) (*snapshot.Shelf, error) { return g.host.Elsewhere(ctx, from.Place) }
	}
	shelf, err := open(ctx)
	if err != nil {
		return false, captured, nil, err
	}
	kept, err := shelf.Get(ctx, from.Snapshot)
	if err != nil {
		return false, captured, nil, err
	}
	devices, err = shelf.Memory(ctx, from.Snapshot, file, int64(g.Spec().MemoryFile()), g.known(ctx, live))
	return kept.RunState == string(vm.StateRunning), kept.Time, devices, err
}

// memoryBaseline describes the guest's previous memory as a snapshot plus the pages changed since.
// It returns nil if that is unknown.
func (g Restoring) known(ctx context.Context, live *memory.Image) *snapshot.Known {
	last := g.Protect.Instants.Last()
	if live == nil || last == nil {
		return nil
	}
	changed, err := last.Changed(ctx, live)
	if err != nil {
		return nil
	}
	return &snapshot.Known{ID: last.ID, Changed: snapshot.Pages(changed.Runs())}
}

// openMemoryFile opens the file that will back the guest's memory. It reuses the file that sweep
// retained, because most pages are usually unchanged, and otherwise creates a new file.
func (g Restoring) memory() (file *memory.File, was bool, err error) {
	path, size := g.Layout.RAM(), int64(g.Spec().MemoryFile())
	has := int64(0)
	if !g.left.IsZero() {
		g.left = time.Time{}
		if file, err := memory.OpenFile(path, size); err == nil {
			if has, err = memory.Allocated(path); err == nil && g.hasRoom(size-has) == nil {
				return file, true, nil
			}
			_ = file.Close()
		}
	}
	if err := errors.Join(remove(path), g.hasRoom(size)); err != nil {
		return nil, false, err
	}
	file, err = memory.Create(path, size)
	return file, false, err
}

// checkMemorySpace returns an error unless the RAM directory has size bytes free.
func (g Restoring) hasRoom(size int64) error {
	free, err := disk.Free(g.host.RAMDir)
	if err == nil && free < size {
		err = fmt.Errorf("%w: the memory of %s needs %v, %v are free at %s", vm.ErrNoRoom, g.Name(), vm.Size(size), vm.Size(free), g.host.RAMDir)
	}
	return err
}

// retainTimeout is how long the memory file and taps of a guest that was killed for a restore are
// retained for its restart.
const leftBound = 10 * time.Second

// sweep cleans up after QEMU has exited. If an unprotected guest is about to be restored from a
// snapshot with memory, its memory file and taps are retained briefly for reuse.
func sweep(g *Guest) {
	now := g.Now()
	to, protected := now.Restoring(), now.Record.Spec.Protection.Level != vm.ProtectNone
	if to != nil && to.Memory && !protected && sameTaps(to.Spec, now.Record.Spec) {
		g.left, g.taps = time.Now(), to.Spec
		g.host.Runner.Forget(g.Guest)
		if err := remove(g.Layout.GuardConfig()); err != nil { // otherwise adopt would look for a guard
			g.Log.Warn("cannot remove what the guard of the ended guest was told", "error", err)
		}
		return
	}
	g.host.Runner.Sweep(g.Guest)
}

// sweepRetained removes the memory file and taps that sweep retained, if no restore has used them.
func sweepLeft(g *Guest) {
	if !g.left.IsZero() {
		g.left = time.Time{}
		g.host.Runner.Sweep(g.Guest)
	}
}

func remove(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// From restores the guest, which this node must own, from a snapshot whose disks are already on
// this node. A running guest is killed first. A stopped guest stays stopped if the snapshot has no
// memory.
func (g Restoring) From(ctx context.Context, restore records.Restore) error {
	g.Change(func(s *state.State) { s.Handing, s.Hold = true, time.Now().Add(StartBound) })
	defer g.Change(func(s *state.State) { s.Handing, s.Hold = false, time.Time{} })
	m, err := g.Risen(ctx)
	if err != nil {
		return err
	}
	// The replica is normally marked outdated at boot, but a guest that stays stopped does not
	// boot. Without this step, a migration or failover would use the disks from before the restore.
	if !g.IsWanted() {
		if err := g.Detach(ctx, g.host.Core); err != nil {
			return err
		}
	}
	mine := func(now state.State) error {
		if !now.Mine() || now.Gone {
			return fmt.Errorf("node %s owns the guest now", now.OwnerName())
		}
		restore.Epoch = now.Epoch
		return nil
	}
	if err := g.WritePlaceIf(mine, func(p *records.Place) { p.Restore = &restore }); err != nil {
		return err
	}
	if m == nil {
		m = g.Now().Machine
	}
	if m != nil {
		if err := m.Kill(context.WithoutCancel(ctx)); err != nil {
			return err
		}
		if err := g.Await(ctx, func(s *state.State) bool { return s.Machine != m && !s.Ending }); err != nil {
			return err
		}
	}
	if restore.Memory || g.IsWanted() {
		return nil // the guest's goroutine finishes the restore
	}
	return g.take(restore)
}

// resume loads the snapshot's memory into a new QEMU process. The snapshot's disks must already be
// installed. Until just before the guest continues, the next agent can repeat the restore.
func (g Restoring) resume(ctx context.Context, from records.Restore) (*state.Machine, error) {
	now, ram := g.Now(), g.Layout.RAM()
	if err := g.host.Runner.Platform.Lacks(g.Spec()); err != nil {
		return nil, err
	}
	file, had, err := g.memory()
	if err != nil {
		return nil, err
	}
	var live *memory.Image
	if had {
		if live, err = memory.Open(ram, int64(g.Spec().MemoryFile())); err == nil {
			defer live.Close() // after the guest has resumed: unmapping takes 50 ms per GiB
		}
	}
	var captured time.Time
	ran, was := false, string(vm.StatePaused)
	m, err := g.host.Runner.StartFrom(ctx, g.Guest.Guest, now.Epoch, run.Saved{
		RAM: ram, Runs: func() bool { return ran }, Captured: func() time.Time { return captured },
		Fill: func(ctx context.Context) (devices []byte, err error) {
			if ran, captured, devices, err = g.readMemory(ctx, from, file, live); ran {
				was = string(vm.StateRunning)
			}
			return devices, err
		},
		Final: func(context.Context) error {
			paused := !ran
			return errors.Join(
				g.Write(func(r *records.Guest) { r.Paused = &paused }),
				g.WritePlace(func(p *records.Place) { p.Restore, p.Resuming = nil, was }),
			)
		},
	}, vm.Options{Replica: now.Place.Replica, SameTaps: had && sameTaps(g.taps, g.Spec())})
	if err = errors.Join(err, file.Close()); err != nil {
		return nil, errors.Join(err, remove(ram))
	}
	m.Restored = true
	if err := g.WritePlace(func(p *records.Place) { p.Resuming = "" }); err != nil {
		g.Log.Warn("cannot store that the guest was restored; the next agent will find out", "error", err)
	}
	return m, nil
}

// sameTaps reports whether the taps of one spec serve the other.
func sameTaps(a, b vm.Spec) bool {
	return reflect.DeepEqual(a.NICs, b.NICs) && a.UsesVhost() == b.UsesVhost() && a.Queues == b.Queues
}
