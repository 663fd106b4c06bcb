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

	"vmctl/node/replication/checkpoint"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/memory"
	"vmctl/vm/nbd"
	"vmctl/vm/scratch"
	"vmctl/vm/specs"
)

// SnapshotCapturer takes point-in-time captures of one guest for snapshots and backups, one at a
// time.
type SnapshotCapturer struct {
	guest   *state.Guest
	host    *Service
	pauseMu *task.Mutex

	shutdown interface {
		delayExit(ctx context.Context, m *state.Machine)
	}
	images interface {
		openOfflineDisk(ctx context.Context, d specs.Disk, socket string, shared bool) (opened offlineDisk, err error)
		diskFiles() (paths []string)
	}
	dirty interface {
		dirtyLog(m *state.Machine) *memory.DirtyLog
		videoRAMRefresher(m *state.Machine) func(context.Context) error
	}
	output interface {
		ConfirmOwnership(ctx context.Context, m *state.Machine) error
	}
	eligibility interface {
		markOutdated(ctx context.Context) error
	}

	baseline atomic.Pointer[memory.SnapshotPageHashes]

	recoveryMu sync.Mutex
	recovered  *state.Machine // the QEMU that is known to have no capture of a previous agent
}

// LastSnapshotPageHashes returns the page hashes of the guest's last snapshot with memory, or nil if
// they are unknown. They let the next capture copy only the changed pages.
func (s *SnapshotCapturer) LastSnapshotPageHashes() *memory.SnapshotPageHashes {
	return s.baseline.Load()
}

// SnapshotCapture is a point-in-time view of a guest that stays readable while the guest keeps
// running. The caller must close it.
type SnapshotCapture struct {
	checkpoint.GuestCapture
	IsQuiesced     bool
	WhyNotQuiesced error // set if a freeze was due and has failed

	capturer    *SnapshotCapturer
	machine     *state.Machine  // nil if the guest is stopped
	scratch     *scratch.Server // nil if the guest is stopped or has no disks
	dir         string          // socket directory, if the guest is stopped
	qemuBitmaps []string        // earlier snapshots that have their own dirty bitmap in QEMU
	committed   bool            // a snapshot of the capture has been stored
	id          string          // ID of the snapshot that this capture is stored as
}

// viewsDir returns the directory for the old content of blocks that the guest overwrites while a
// capture is open.
func viewsDir(g *state.Guest) string { return filepath.Join(g.Layout.State, "views") }

// CaptureOptions control how a guest is captured.
type CaptureOptions struct {
	ID                 string // ID of the snapshot
	Memory             bool   // include the guest's memory
	SkipChangeTracking bool   // the snapshot is removed soon, so do not track changed blocks
	IsRecoveryPoint    bool
	// Quiesce is the user's choice whether the guest's file systems are frozen. Without one they are, if the guest agent can do it.
	Quiesce *bool
	// IsUnattended continues without the freeze even if the user has asked for it, because a crash-consistent backup is better than none.
	IsUnattended bool
	// IsUsableBase reports whether an earlier snapshot still exists and includes memory. If so,
	// only the pages that have changed since are copied.
	IsUsableBase func(id string) bool
}

// CaptureLive captures a running or paused guest. It is the gate for every copy of such a guest's disks, and so decides about the freeze.
func (s *SnapshotCapturer) CaptureLive(ctx context.Context, m *state.Machine, opts CaptureOptions) (*SnapshotCapture, error) {
	if !IsFreezeDue(ctx, m, opts) {
		return s.captureLive(ctx, m, opts, false)
	}

	var capture *SnapshotCapture
	err := checkExecuting(ctx, m)
	if err == nil {
		capture, err = s.captureLive(ctx, m, opts, true)
	}

	// A user can let the guest run first. A schedule cannot, and its backup is better than none.
	halted, isHalted := errors.AsType[notExecutingError](err)
	if isHalted && !opts.Memory && !opts.IsUnattended && !opts.isFreezeOrdered() {
		return nil, halted.refusal(s.guest.Name())
	}

	failure, isFreezeFailure := errors.AsType[freezeError](err)
	isRequired := opts.isFreezeOrdered() && !opts.IsUnattended
	if !isFreezeFailure || isRequired || ctx.Err() != nil {
		return capture, err
	}

	capture, err = s.captureLive(ctx, m, opts, false)
	capture.WhyNotQuiesced = failure
	return capture, err
}

func (s *SnapshotCapturer) captureLive(ctx context.Context, m *state.Machine, opts CaptureOptions, freezes bool) (capture *SnapshotCapture, err error) {
	id, withMemory := opts.ID, opts.Memory
	capture = &SnapshotCapture{capturer: s, machine: m, id: id, IsQuiesced: freezes}
	defer func() {
		if err == nil {
			err = s.output.ConfirmOwnership(ctx, m)
		}
		if err != nil {
			err = errors.Join(err, capture.Close(ctx))
		}
	}()
	s.recoverInterrupted(ctx, m)
	if err := s.guest.CheckOpenImages(ctx, m); err != nil {
		return capture, err
	}
	if err := os.Mkdir(viewsDir(s.guest), 0o700); err != nil {
		return capture, fmt.Errorf("create the directory for the point-in-time capture: %w", err)
	}
	capture.scratch, err = m.PointInTimeViews().Prepare(ctx, s.guest.Layout.ScratchSocket(), viewsDir(s.guest))
	if err != nil {
		return capture, err
	}
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	if !opts.SkipChangeTracking {
		s.trackChanges(ctx, m, opts)
	}
	spec, layout, take := s.guest.Spec(), s.guest.Layout, checkpoint.CaptureOptions{
		ID: id, CaptureDisks: func(ctx context.Context) error { return m.PointInTimeViews().ActivateAtomically(ctx, id) },
	}
	if freezes {
		take = s.quiesced(take, s.withFrozenFS(m, opts.isFreezeOrdered()))
	}
	if withMemory {
		take.Spool = memory.SnapshotSpoolOptions{Dir: layout.State, SpareMemory: s.host.Guests.SpareBytesForRAMCopy(s.guest)}
		if last := s.LastSnapshotPageHashes(); last != nil && opts.IsUsableBase(last.ID) {
			take.Spool.Baseline = last
		}
	}
	// Checkpoints and snapshots number their pauses from one counter, so let the checkpointer pause the guest.
	if p := s.guest.State().Protector(); p != nil && p.HasCheckpoints() {
		capture.GuestCapture, err = p.CaptureSnapshot(ctx, take, withMemory)
		return capture, err
	}
	config := checkpoint.CaptureConfig{
		UUID: s.guest.ID, Machine: m, SequenceCounterPath: filepath.Join(layout.State, "sequence"),
		PauseSerializer: s.host.pauses, Log: s.guest.Log, CaptureOptions: take,
		DiskFiles: s.images.diskFiles,
	}
	if withMemory {
		config.RAMPath, config.RAMSize, config.PID = layout.RAMPath(), int64(spec.MemoryFileSize()), m.Guard().QEMUPID()
		config.DirtyPageLog, config.SyncVideoRAM = s.dirty.dirtyLog(m), s.dirty.videoRAMRefresher(m)
	}
	capture.GuestCapture, err = checkpoint.CaptureWithoutProtector(ctx, config)
	return capture, err
}

// DropSnapshotPageHashes discards the page hashes of the last snapshot, so that the next capture
// copies all of the guest's memory.
func (i *SnapshotCapture) DropSnapshotPageHashes() { i.capturer.baseline.Swap(nil).Close() }

// CaptureOffline captures a stopped guest. It does not prevent the guest from being started;
// CheckValid fails in that case.
func (s *SnapshotCapturer) CaptureOffline(ctx context.Context, opts CaptureOptions) (capture *SnapshotCapture, err error) {
	if !opts.SkipChangeTracking {
		s.trackChanges(ctx, nil, opts)
	}
	capture = &SnapshotCapture{capturer: s, id: opts.ID, GuestCapture: checkpoint.GuestCapture{Time: time.Now(), RunState: string(vm.StateStopped)}}
	capture.dir, err = os.MkdirTemp(s.host.RuntimeDir, "t-") // if this agent crashes, the next one removes the directory
	return capture, errors.Join(err, capture.CheckValid())
}

// CheckValid returns an error if the capture is of a stopped guest that has since been started or
// has changed owner, or if an image was cut short. The disks may then no longer have the captured content.
func (i *SnapshotCapture) CheckValid() error {
	if i.machine != nil {
		return i.capturer.guest.CheckOpenImages(context.Background(), i.machine) // any other loss fails the reads
	}
	return checkStillStopped(i.capturer.guest.State())
}

// errExitedDuringCapture is returned when QEMU exits, because a live capture is read through QEMU.
var errExitedDuringCapture = errors.New("the guest stopped before all of its disks were read")

// WaitUntilInvalid blocks until the capture can no longer be read, and returns the reason. It returns
// nil if ctx is canceled first.
func (i *SnapshotCapture) WaitUntilInvalid(ctx context.Context) error {
	if i.machine != nil {
		select {
		case <-i.machine.Done():
			return errExitedDuringCapture
		case <-ctx.Done():
			return nil
		}
	}
	if i.capturer.guest.Await(ctx, func(now *state.State) bool { return checkStillStopped(*now) != nil }) != nil {
		return nil
	}
	return ErrGuestNoLongerStopped
}

// IsLive reports whether the guest was captured while it had a QEMU.
func (i *SnapshotCapture) IsLive() bool { return i.machine != nil }

// IsOpenInQEMU reports whether the captured QEMU uses a file. A disk's path may have been given to another one since its start.
func (i *SnapshotCapture) IsOpenInQEMU(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && i.IsLive() && len(disk.Descriptors(i.machine.Guard().QEMUPID(), info)) > 0
}

// OpenDisk opens the captured content of the disk with the given index.
func (i *SnapshotCapture) OpenDisk(ctx context.Context, diskIndex int) (view snapshot.PointInTimeDiskReader, err error) {
	if i.machine == nil {
		opened, err := i.capturer.images.openOfflineDisk(ctx, i.capturer.guest.Spec().Disks[diskIndex], filepath.Join(i.dir, strconv.Itoa(diskIndex)), true)
		return snapshot.PointInTimeDiskReader{Disk: opened.Client}, err
	}
	if err := i.scratch.Err(); err != nil { // a reader reconnects after a failed read, and learns the cause here
		return view, err
	}

	layout, views := i.capturer.guest.Layout, i.machine.PointInTimeViews()
	socket := run.NBDExportSocket(layout)
	names, err := views.ExportOverNBD(ctx, diskIndex, socket, "")
	if err != nil {
		return view, err
	}

	view.Disk, err = nbd.DialQEMU(ctx, socket, names.Live, i.machine.Ping)
	if err != nil {
		return view, err
	}
	view.OverwrittenBlocks, err = nbd.Dial(ctx, layout.ScratchSocket(), scratch.SavedExport(views[diskIndex].Name))
	if err != nil {
		return snapshot.PointInTimeDiskReader{}, errors.Join(err, view.Close())
	}
	return view, nil
}

// IncrementalBaseIDs returns the IDs of the earlier snapshots that can be the base of an incremental
// snapshot, because the disk blocks changed since then are known.
func (i *SnapshotCapture) IncrementalBaseIDs(ctx context.Context) ([]string, error) {
	stored := i.capturer.guest.Ledger().TrackedSnapshotIDs()
	if i.machine == nil {
		return stored, nil
	}
	known, err := i.machine.PointInTimeViews().IncrementalBases(ctx)
	// Use a snapshot's dirty bitmap in QEMU only if the ledger still tracks that snapshot. When the
	// ledger is invalidated, as after a failed verification, QEMU keeps its bitmaps, but they can
	// no longer be trusted.
	i.qemuBitmaps = slices.DeleteFunc(known, func(id string) bool { return id == i.id || !slices.Contains(stored, id) })
	return slices.Concat(i.qemuBitmaps, stored), err
}

// ChangedExtents returns the extents of a disk that may have changed since an earlier snapshot,
// which must be one that IncrementalBaseIDs returns.
func (i *SnapshotCapture) ChangedExtents(ctx context.Context, diskIndex int, baseSnapshotID string) (sparse.Ranges, error) {
	if !slices.Contains(i.qemuBitmaps, baseSnapshotID) {
		return i.changedExtentsFromLedger(ctx, diskIndex, baseSnapshotID)
	}
	socket := run.NBDExportSocket(i.capturer.guest.Layout)
	names, err := i.machine.PointInTimeViews().ExportOverNBD(ctx, diskIndex, socket, baseSnapshotID)
	if err != nil {
		return nil, err
	}
	client, err := nbd.DialWithDirtyBitmap(ctx, socket, names.ChangedBlocks, vm.ChangedBlocksBitmapName)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return snapshot.DirtyExtents(client)
}

// MarkStoredAsSnapshot records that a snapshot of this capture has been stored. From now on changes
// are tracked relative to that snapshot only.
func (i *SnapshotCapture) MarkStoredAsSnapshot(ctx context.Context) error {
	i.committed = true
	if i.PageHashes != nil {
		i.capturer.baseline.Swap(i.PageHashes).Close()
		i.PageHashes = nil
	}
	err := i.capturer.guest.Ledger().CommitSnapshot(i.id, nil)
	if i.machine == nil {
		return err
	}
	i.capturer.shutdown.delayExit(ctx, i.machine)
	if p := i.capturer.guest.State().Protector(); p != nil && slices.Contains(i.capturer.guest.Ledger().SnapshotIDsForPartner(), i.id) {
		p.StartReplicaChangeTracking()
	}
	return errors.Join(err, i.machine.PointInTimeViews().DropBitmaps(ctx, func(id string) bool { return id != i.id }))
}

// Close releases the capture's resources.
func (i *SnapshotCapture) Close(ctx context.Context) error {
	i.capturer.guest.Ledger().UntrackChangesSinceSnapshot(i.id)
	if i.machine == nil {
		return os.RemoveAll(i.dir)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseFileTimeout)
	defer cancel()
	err := i.machine.PointInTimeViews().RemoveAll(ctx)
	if i.scratch != nil {
		i.scratch.Stop()
	}
	if !i.committed {
		err = errors.Join(err, i.machine.PointInTimeViews().DropBitmaps(ctx, func(id string) bool { return id == i.id }))
	}
	if errors.Is(err, vm.ErrMonitorClosed) { // QEMU has exited
		err = nil
	}
	return errors.Join(err, i.GuestCapture.Close(), os.RemoveAll(viewsDir(i.capturer.guest)))
}

// recoverInterrupted cleans up a capture that a previous agent left open. Both Replicate and the first capture
// call it, in either order, so it does nothing once it has succeeded.
func (s *SnapshotCapturer) recoverInterrupted(ctx context.Context, m *state.Machine) {
	s.recoveryMu.Lock()
	defer s.recoveryMu.Unlock()
	if _, err := os.Lstat(viewsDir(s.guest)); s.recovered == m || errors.Is(err, fs.ErrNotExist) {
		s.recovered = m
		return
	}
	if m.StartedByPreviousAgent && s.guest.Spec().Protection.Level != specs.ProtectNone {
		// Mark the replica outdated so that mirrored writes complete without the partner. QEMU's
		// monitor would block while such writes are pending.
		if err := s.eligibility.markOutdated(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
	}
	err := m.PointInTimeViews().RemoveAll(ctx)
	if err == nil {
		err = os.RemoveAll(viewsDir(s.guest))
	}
	if err == nil {
		s.recovered = m
	} else if ctx.Err() == nil {
		s.guest.Log.Warn("cannot clean up an interrupted snapshot", "error", err)
	}
}
