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

// Capturer takes point-in-time captures of one guest for snapshots and backups, one at a time.
type Instants struct {
	side  *Side
	guest *state.Guest
	host  *Host

	once sync.Mutex // held during a capture, a hotplug and the creation of a protector
	kept atomic.Pointer[memory.Baseline]
}

// LastBaseline returns the memory baseline of the guest's last snapshot, or nil if it is unknown.
func (s *Instants) Last() *memory.Baseline { return s.kept.Load() }

// Capture is a point-in-time view of a guest that stays readable while the guest keeps running. The
// caller must close it.
type Instant struct {
	checkpoint.Still
	of      *Instants
	machine *state.Machine // nil if the guest is stopped
	dir     string         // socket directory, if the guest is stopped
	inQEMU  []string       // earlier snapshots that have their own dirty bitmap in QEMU
	kept    bool           // a snapshot of the capture has been stored
	id      string         // ID of that snapshot
}

// viewsDir returns the directory for the old content of blocks that the guest overwrites while a
// capture is open.
func (s *Instants) viewsDir() string { return filepath.Join(s.guest.Layout.State, "views") }

// CaptureOptions control how a guest is captured.
type Taking struct {
	ID      string // ID of the snapshot
	Memory  bool   // include the guest's memory
	Passing bool   // the snapshot is removed soon, so do not track changed blocks
	Quiesce bool   // freeze the guest's file systems during the capture
	// IsUsableBase reports whether an earlier snapshot still exists and includes memory. If so,
	// only the pages that have changed since are copied.
	Usable func(id string) bool
}

// CaptureLive captures a running or paused guest.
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
	if p := s.guest.Now().Protector; p != nil && p.Copies() { // the protector numbers the guest's pauses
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

// DropBaseline discards the memory baseline, so that the next capture copies all of the guest's
// memory.
func (i *Instant) Forget() { i.of.kept.Swap(nil).Close() }

// CaptureOffline captures a stopped guest. It does not prevent the guest from being started;
// CheckValid fails in that case.
func (s *Instants) TakeOff(ctx context.Context, how Taking) (taken *Instant, err error) {
	if !how.Passing {
		s.track(ctx, nil, how.ID)
	}
	taken = &Instant{of: s, id: how.ID, Still: checkpoint.Still{Time: time.Now(), RunState: string(vm.StateStopped)}}
	taken.dir, err = os.MkdirTemp(s.host.Place.Runtime, "t-") // after a crash the next agent removes it
	return taken, errors.Join(err, taken.Same())
}

// CheckValid returns an error if reads may no longer return the captured state, because the stopped
// guest was started or changed owner.
func (i *Instant) Same() error {
	if i.machine != nil {
		return nil // QEMU fails the reads itself
	}
	return still(i.of.guest.Now())
}

// errExitedDuringCapture is returned when QEMU exits, because a live capture is read through QEMU.
var errEnded = errors.New("the guest has ended before all of its disks were read")

// WaitInvalid blocks until the capture can no longer be read, and returns the reason. It returns
// nil if ctx is canceled first.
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

// OpenDisk opens the captured content of the disk with the given index.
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

// TrackedSnapshots returns the earlier snapshots since which the changed disk blocks are known.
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

// ChangedExtents returns the extents of a disk that may have changed since earlier, which is one of
// TrackedSnapshots.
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

// Commit records that a snapshot of this capture has been stored. From now on changes are tracked
// relative to that snapshot only.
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

// Close releases the capture's resources.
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
	if errors.Is(err, vm.ErrClosed) { // QEMU has exited
		err = nil
	}
	return errors.Join(err, i.Still.Close(), os.RemoveAll(i.of.viewsDir()))
}

// recoverInterrupted cleans up a capture that a previous agent left open.
func (s *Instants) endLeft(ctx context.Context, m *state.Machine) {
	if _, err := os.Lstat(s.viewsDir()); errors.Is(err, fs.ErrNotExist) {
		return
	}
	if m.Adopted && s.guest.Spec().Protection.Level != vm.ProtectNone {
		// QEMU's monitor blocks while it waits for writes that the mirrors hold back.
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
