package backup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/hostdev"
	"vmctl/vm/memory"
)

// TakeSnapshot takes a snapshot of a guest that this node owns.
func (s *SnapshotManager) TakeSnapshot(ctx context.Context, guestName string, options api.SnapshotOptions, progress func(api.SnapshotProgress)) (api.SnapshotProgress, error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return api.SnapshotProgress{}, err
	}
	if !g.TryReserveDisks() {
		return api.SnapshotProgress{}, disksBusyError("take a snapshot of", g)
	}
	defer g.ReleaseDisks()
	snap, warnings, err := s.take(ctx, g, options, "", progress)
	if err != nil {
		return api.SnapshotProgress{}, snapshotError("take a snapshot of "+g.Name(), err)
	}
	list, err := s.list(ctx)
	if err != nil {
		return api.SnapshotProgress{}, err
	}
	view := s.view(list, snap)
	return api.SnapshotProgress{VM: g.Name(), Snapshot: snap.Name, Phase: api.SnapshotDone, Progress: 1, DoneBytes: snap.Bytes, TotalBytes: snap.Bytes, Result: &view, Warnings: warnings}, nil
}

func disksBusyError(verb string, g *guest.Guest) error {
	return api.Errorf(api.Conflict, "%s %s: its disks are in use by another snapshot, backup, export, restore or disk move", verb, g.Name()).WithHint("Try again when that is done.")
}

// take snapshots a guest. If options has no name, take generates one that starts with prefix.
func (s *SnapshotManager) take(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, prefix string, progress func(api.SnapshotProgress)) (snap storedSnapshot, warnings []string, err error) {
	store, err := s.LocalStore.Open(ctx)
	if err != nil {
		return snap, nil, err
	}
	all, err := s.list(ctx)
	if err != nil {
		return snap, nil, err
	}
	existing := snapshotsOfGuest(all, g.ID)
	nameTaken := func(name string) bool {
		return slices.ContainsFunc(existing, func(k storedSnapshot) bool { return k.Name == name })
	}
	if options.Name == "" {
		options.Name = snapshot.GenerateName(prefix, time.Now(), nameTaken)
	}
	if err := snapshot.CheckName(options.Name); err != nil {
		return snap, nil, api.Errorf(api.Usage, "%v", err)
	}
	if nameTaken(options.Name) {
		return snap, nil, api.Errorf(api.Conflict, "%s has a snapshot %s already", g.Name(), options.Name).WithHint("Use another name, or remove that one with `vmctl snapshot rm %s %s`.", g.Name(), options.Name)
	}
	if g.Spec().HasDevice(hostdev.PCI) && !options.NoMemory {
		if options.NoMemory = true; g.IsRunning() {
			warnings = append(warnings, "the snapshot has no memory, because "+vm.WhyPCIRulesOutMemoryCapture)
		}
	}
	work := api.SnapshotProgress{VM: g.Name(), Snapshot: options.Name, Phase: api.SnapshotTaking}
	progress(work)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, s.StateDir, cancel)()
	stored, err := s.captureAndStore(ctx, g, options, store, work, progress)
	if errors.Is(err, memory.ErrPageNotCaptured) {
		s.Log.Info("retrying the snapshot with all of the guest's memory", "vm", g.Name(), "reason", err)
		stored, err = s.captureAndStore(ctx, g, options, store, work, progress)
	}
	if err != nil {
		return snap, nil, causeOr(ctx, err)
	}
	snap = storedSnapshot{stored, store, []string{s.Node}}
	if err := g.UpdateRecord(func(r *records.Guest) { r.Snapshots = snap.SelfAndAncestorIDs() }); err != nil {
		warnings = append(warnings, fmt.Sprintf("cannot record the snapshot as the parent of the guest's current state: %v", err))
	}
	s.Journal.Record(events.Info, "snapshot-taken", g.Name(), fmt.Sprintf("snapshot %s of %s taken; the guest was paused for %d ms", snap.Name, g.Name(), snap.Pause.Milliseconds()))
	return snap, warnings, nil
}

// captureAndStore captures the guest at one point in time and writes the capture to the store. It
// fails with memory.ErrPageNotCaptured if the store needs a page that the incremental memory capture left
// out. The next call then captures all of the memory.
func (s *SnapshotManager) captureAndStore(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, store *snapshot.Store, work api.SnapshotProgress, progress func(api.SnapshotProgress)) (stored snapshot.Snapshot, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	taking, captured, err := s.capture(ctx, g, store, options)
	if err != nil {
		return stored, causeOr(ctx, err)
	}
	defer func() {
		if failed := captured.Close(ctx); failed != nil {
			s.Log.Warn("cannot release the capture of a snapshot", "vm", g.Name(), "error", failed)
		}
	}()
	defer task.Start(ctx, func(ctx context.Context) {
		if err := captured.WaitUntilInvalid(ctx); err != nil {
			cancel(err)
		}
	})()
	if work.Phase = api.SnapshotStoring; taking.Memory != nil {
		work.TotalBytes = taking.Memory.Size()
	}
	for _, d := range taking.Disks {
		work.TotalBytes += d.Size
	}
	stored, err = store.Put(ctx, taking, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(work.TotalBytes, 1))
		progress(update)
	})
	if errors.Is(err, memory.ErrPageNotCaptured) {
		captured.DropSnapshotPageHashes()
	}
	if err != nil {
		return stored, causeOr(ctx, err)
	}
	if err := captured.MarkStoredAsSnapshot(ctx); err != nil {
		s.Log.Info("the next snapshot will read the entire disks", "vm", g.Name(), "reason", err)
	}
	return stored, nil
}

// causeOr returns the cause of ctx's cancellation, or err if ctx is still active.
func causeOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// capture takes a point-in-time capture of the guest. The caller must close the capture.
func (s *SnapshotManager) capture(ctx context.Context, g *guest.Guest, store *snapshot.Store, options api.SnapshotOptions) (t snapshot.PutRequest, captured *replication.SnapshotCapture, err error) {
	g.AwaitMigrationFinalized(ctx)
	g.BeginOperation()
	defer g.EndOperation()
	if err := g.RefuseIf(ctx, "take a snapshot of", guest.InTransition); err != nil {
		return t, nil, err
	}
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return t, nil, err
	}
	now, spec := g.State(), g.Spec()
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return t, nil, err
	}
	t.Record = snapshot.Record{
		ID: rand.Text(), VM: g.ID, Name: options.Name, Node: s.Node, Description: options.Description, Before: now.Record().Snapshots,
		Spec: spec, QEMU: s.QEMUVersion, RunState: string(vm.StateStopped), Time: time.Now(), Backup: options.Backup, Passing: options.Passing,
	}
	for _, d := range sizes {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: d.Size})
	}
	t.BootFiles = bootFiles(g.Layout, spec)
	if m == nil {
		for _, d := range spec.Disks {
			t.Files = append(t.Files, g.DiskFileChangeToken(d))
		}
		captured, err = g.Primary.Capturer.CaptureOffline(ctx, replication.CaptureOptions{ID: t.ID, SkipChangeTracking: options.Passing})
	} else {
		captured, err = g.Primary.Capturer.CaptureLive(ctx, m, replication.CaptureOptions{
			ID: t.ID, SkipChangeTracking: options.Passing, Memory: !options.NoMemory, Quiesce: options.Quiesce, IsUsableBase: func(id string) bool { return store.HasSnapshotWithMemory(ctx, g.ID, id) },
		})
	}
	if err != nil {
		return t, nil, err
	}
	t.Quiesced = m != nil && options.Quiesce
	t.Time, t.Pause, t.RunState = captured.Time, captured.Pause, captured.RunState
	t.Memory, t.DeviceState, t.Record.Memory = captured.Memory, captured.Devices, captured.Memory != nil
	t.MemoryBaseSnapshotID = captured.BaseSnapshotID
	if t.CandidateBaseIDs, err = captured.IncrementalBaseIDs(ctx); err != nil {
		s.Log.Info("reading the entire disks", "vm", g.Name(), "reason", err)
	}
	if t.DiskChangesSince = captured.ChangedExtents; m == nil {
		t.CandidateBaseIDs, t.DiskChangesSince = append(t.CandidateBaseIDs, now.Record().Snapshots...), func(ctx context.Context, disk int, earlier string) (repository.Extents, error) {
			if changed, err := captured.ChangedExtents(ctx, disk, earlier); err == nil {
				return changed, nil
			}
			return store.StoppedDiskChanges(ctx, t.Record, disk, earlier)
		}
	}
	t.OpenDiskView, t.CheckConsistent, t.Expires = captured.OpenDisk, captured.CheckValid, expiresAt(captured.Time, options.ExpiresAfter())
	return t, captured, nil
}

func bootFiles(l vm.Layout, spec vm.Spec) map[string]string {
	files := map[string]string{}
	if spec.Kernel != "" {
		files[snapshot.KernelPartName] = l.KernelPath()
	}
	if spec.Initrd != "" {
		files[snapshot.InitrdPartName] = l.InitrdPath()
	}
	return files
}

// progressInterval is the time between two progress reports.
const progressInterval = 200 * time.Millisecond

// spaceCheckInterval is how often watchSpace checks the free space.
const spaceCheckInterval = time.Second

// watchSpace calls abort when the free space in dir falls below the amount that must stay free for
// guest disks. The first check runs before watchSpace returns.
func watchSpace(ctx context.Context, dir string, abort context.CancelCauseFunc) (stop func()) {
	abortIfLow := func() bool {
		free, total, err := disk.FileSystemSpace(dir)
		if err != nil || free >= snapshot.ReservedFreeBytes(total) {
			return false
		}
		abort(fmt.Errorf("%w: only %v free in %s, which is reserved for guests", vm.ErrNoSpace, vm.Size(free)/vm.MiB*vm.MiB, dir))
		return true
	}
	if abortIfLow() {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil && !abortIfLow() {
			timer := time.NewTimer(spaceCheckInterval)
			select {
			case <-timer.C:
			case <-ctx.Done():
			}
			timer.Stop()
		}
	}()
	return func() { cancel(); <-done }
}
