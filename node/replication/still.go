package replication

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/memory"
	"vmctl/snapshot/nbd"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Instants are those at which a guest is taken to be kept, one at a time.
type Instants struct {
	side  *Side
	guest *state.Guest
	host  *Host

	once sync.Mutex // held while the guest's memory is taken once, or its protection begins
	kept atomic.Pointer[memory.Baseline]
}

// Last is the memory of the guest's last snapshot; nil: it is not known.
func (s *Instants) Last() *memory.Baseline { return s.kept.Load() }

// Instant is a guest as it was at one instant, while it goes on. Close follows.
type Instant struct {
	checkpoint.Still
	of      *Instants
	machine *state.Machine // nil: it is off
	dir     string         // of sockets, if it is off
	inQEMU  []string       // earlier snapshots for which QEMU has a bitmap of their own
	kept    bool           // there is a snapshot of it
	id      string         // of the snapshot that is made of it
}

// viewsDir has what the guest has overwritten since an instant that is still looked at.
func (s *Instants) viewsDir() string { return filepath.Join(s.guest.Layout.State, "views") }

// Taking says how a running or paused guest is taken.
type Taking struct {
	ID      string // of the snapshot
	Memory  bool   // with it
	Passing bool   // the snapshot is removed soon, so its changed blocks are not stored
	Quiesce bool   // the guest's agent freezes its file systems meanwhile
	// Usable says whether an earlier snapshot is there with its memory: then only what has changed
	// since is copied.
	Usable func(id string) bool
}

// Take takes a guest at one instant.
func (s *Instants) Take(ctx context.Context, m *state.Machine, how Taking) (taken *Instant, err error) {
	id, withMemory := how.ID, how.Memory
	taken = &Instant{of: s, machine: m, id: id}
	defer func() {
		if err != nil {
			err = errors.Join(err, taken.Close(ctx))
		}
	}()
	if err := os.Mkdir(s.viewsDir(), 0o700); err != nil {
		return taken, fmt.Errorf("keep the disks as they are: %w", err)
	}
	if err := m.Views().Prepare(ctx, disk.Tool{Path: s.host.Runner.Host.QEMUImg}, s.viewsDir()); err != nil {
		return taken, err
	}
	s.once.Lock()
	defer s.once.Unlock()
	if !how.Passing {
		s.track(ctx, m, id)
	}
	spec, layout, take := s.guest.Spec(), s.guest.Layout, checkpoint.Take{
		ID: id, Disks: func(ctx context.Context) error { return m.Views().Begin(ctx, id) },
	}
	if how.Quiesce {
		take.Around = s.frozen(m)
	}
	if withMemory {
		take.Spool = memory.SpoolOptions{Dir: layout.State, Room: s.host.Room(s.guest)}
		if last := s.Last(); last != nil && how.Usable(last.ID) {
			take.Spool.Baseline = last
		}
	}
	if p := s.guest.Now().Protector; p != nil && p.Copies() { // it numbers the guest's pauses
		taken.Still, err = p.Still(ctx, take, withMemory)
		return taken, err
	}
	config := checkpoint.StillConfig{
		UUID: s.guest.ID, Machine: m, Counter: filepath.Join(layout.State, "sequence"), Turns: s.host.Turns, Log: s.guest.Log, Take: take,
		DiskFiles: s.side.diskFiles,
	}
	if withMemory {
		config.RAM, config.RAMSize, config.PID = layout.RAM(), int64(spec.MemoryFile()), m.Guard().PID()
		config.Dirty, config.Screen = s.side.dirtyLog(m), s.side.screenOf(m)
	}
	taken.Still, err = checkpoint.TakeStill(ctx, config)
	return taken, err
}

// Forget has the next instant have all of the guest's memory.
func (i *Instant) Forget() { i.of.kept.Swap(nil).Close() }

// TakeOff takes a guest that is off. Whoever starts it meanwhile is not kept from that: Same
// says so then.
func (s *Instants) TakeOff(ctx context.Context, how Taking) (taken *Instant, err error) {
	if !how.Passing {
		s.track(ctx, nil, how.ID)
	}
	taken = &Instant{of: s, id: how.ID, Still: checkpoint.Still{Time: time.Now(), RunState: string(vm.StateStopped)}}
	taken.dir, err = os.MkdirTemp(s.host.Place.Runtime, "t-") // what a killed agent leaves of it, the next one removes
	return taken, errors.Join(err, taken.Same())
}

// Same says whether what is read is still the guest as it was.
func (i *Instant) Same() error {
	if i.machine != nil {
		return nil // QEMU says so
	}
	return still(i.of.guest.Now())
}

// errEnded: what was taken of a guest cannot be read without its QEMU.
var errEnded = errors.New("the guest has ended before all of its disks were read")

// Changes waits until the guest cannot be read any more as it was, and says why; nil: ctx has
// ended.
func (i *Instant) Changes(ctx context.Context) error {
	if i.machine != nil {
		select {
		case <-i.machine.Done():
			return errEnded
		case <-ctx.Done():
			return nil
		}
	}
	if i.of.guest.Await(ctx, func(now *state.State) bool { return still(*now) != nil }) != nil {
		return nil
	}
	return ErrStarted
}

// Disk opens the i-th disk as it was.
func (i *Instant) Disk(ctx context.Context, number int) (shown snapshot.Shown, err error) {
	if i.machine == nil {
		opened, err := i.of.side.show(ctx, i.of.guest.Spec().Disks[number], filepath.Join(i.dir, strconv.Itoa(number)), true)
		return snapshot.Shown{View: opened.Client}, err
	}
	socket := run.ExportSocket(i.of.guest.Layout)
	names, err := i.machine.Views().Show(ctx, number, socket, "")
	if err != nil {
		return shown, err
	}
	for _, one := range []struct {
		name string
		into **nbd.Client
	}{{names.View, &shown.View}, {names.Now, &shown.Now}, {names.Old, &shown.Old}} {
		if *one.into, err = nbd.Dial(ctx, socket, one.name); err != nil {
			return snapshot.Shown{}, errors.Join(err, shown.Close())
		}
	}
	return shown, nil
}

// Earlier are the snapshots since which it is known what has changed on the disks.
func (i *Instant) Earlier(ctx context.Context) ([]string, error) {
	stored := i.of.guest.Ledger().Snapshots()
	if i.machine == nil {
		return stored, nil
	}
	known, err := i.machine.Views().Since(ctx)
	// QEMU's bitmaps outlive what invalidates the ledger, such as a verification that finds a difference.
	i.inQEMU = slices.DeleteFunc(known, func(id string) bool { return id == i.id || !slices.Contains(stored, id) })
	return slices.Concat(i.inQEMU, stored), err
}

// Changed says where a disk may have changed since one of them.
func (i *Instant) Changed(ctx context.Context, number int, earlier string) (repository.Extents, error) {
	if !slices.Contains(i.inQEMU, earlier) {
		return i.tracked(ctx, number, earlier)
	}
	socket := run.ExportSocket(i.of.guest.Layout)
	names, err := i.machine.Views().Show(ctx, number, socket, earlier)
	if err != nil {
		return nil, err
	}
	client, err := nbd.DialBitmap(ctx, socket, names.Changed, vm.Changes)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return snapshot.Marked(client)
}

// Kept says that there is a snapshot of this instant: from now on what changes is known since
// then, and since no earlier one.
func (i *Instant) Kept(ctx context.Context) error {
	i.kept = true
	if i.Baseline != nil {
		i.of.kept.Swap(i.Baseline).Close()
		i.Baseline = nil
	}
	err := i.of.guest.Ledger().Keep(i.id, nil)
	if i.machine == nil {
		return err
	}
	i.of.side.delayExit(ctx, i.machine)
	if p := i.of.guest.Now().Protector; p != nil {
		p.ShareChanges()
	}
	return errors.Join(err, i.machine.Views().Forget(ctx, func(id string) bool { return id != i.id }))
}

// Close lets go of what was taken.
func (i *Instant) Close(ctx context.Context) error {
	i.of.guest.Ledger().Untrack(i.id)
	if i.machine == nil {
		return os.RemoveAll(i.dir)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), settleBound)
	defer cancel()
	err := i.machine.Views().End(ctx)
	if !i.kept {
		err = errors.Join(err, i.machine.Views().Forget(ctx, func(id string) bool { return id == i.id }))
	}
	if errors.Is(err, vm.ErrClosed) { // it has ended
		err = nil
	}
	return errors.Join(err, i.Still.Close(), os.RemoveAll(i.of.viewsDir()))
}

// endLeft ends what an earlier agent has left of an instant.
func (s *Instants) endLeft(ctx context.Context, m *state.Machine) {
	if _, err := os.Lstat(s.viewsDir()); errors.Is(err, fs.ErrNotExist) {
		return
	}
	if m.Adopted && s.guest.Spec().Protection.Level != vm.ProtectNone {
		// QEMU answers nobody while it waits for writes that the mirrors hold back.
		if err := s.side.detach(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
	}
	err := m.Views().End(ctx)
	if err == nil {
		err = os.RemoveAll(s.viewsDir())
	}
	if err != nil && ctx.Err() == nil {
		s.guest.Log.Warn("cannot end what is left of a snapshot", "error", err)
	}
}
