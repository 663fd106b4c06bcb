package snapshots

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
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/hostdev"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// TakeSnapshot takes a snapshot of a guest that this node owns.
func (s *Service) TakeSnapshot(ctx context.Context, guestName string, options api.SnapshotOptions,
	progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return api.SnapshotProgress{}, err
	}

	var work api.SnapshotProgress
	command := guest.Command{Kind: operation.Snapshot, Attempt: "take a snapshot of"}
	err = g.Do(ctx, command, func(ctx context.Context, _ *guest.Operation) (err error) {
		work, err = s.takeAndReport(ctx, g, options, progress)
		return err
	})
	return work, err
}

func (s *Service) takeAndReport(ctx context.Context, g *guest.Guest, options api.SnapshotOptions,
	progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	snap, warnings, err := s.take(ctx, g, options, "", progress)
	if err != nil && g.IsRemoved() { // whichever step has failed, that is why
		return api.SnapshotProgress{}, api.Errorf(api.NotFound, "take a snapshot of %s: it has been removed", g.Name())
	} else if err != nil {
		return api.SnapshotProgress{}, snapshotError("take a snapshot of "+g.Name(), err)
	}
	list, err := s.list(ctx)
	if err != nil {
		return api.SnapshotProgress{}, err
	}
	view := s.view(list, snap)
	return api.SnapshotProgress{
		VM: g.Name(), Snapshot: snap.Name, Phase: api.SnapshotDone, Progress: 1, DoneBytes: snap.Bytes, TotalBytes: snap.Bytes,
		Result: &view, Warnings: warnings,
	}, nil
}

// take snapshots a guest. If options has no name, take generates one that starts with prefix.
func (s *Service) take(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, prefix string,
	progress func(api.SnapshotProgress),
) (snap storedSnapshot, warnings []string, err error) {
	store, err := s.Local.Open(ctx)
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
		return snap, nil, api.Errorf(api.Conflict, "%s has a snapshot %s already", g.Name(), options.Name).
			WithHint("Use another name, or remove that one with `vmctl snapshot rm %s %s`.", g.Name(), options.Name)
	}
	options, warnings = withoutImpossibleMemory(g, options)
	work := api.SnapshotProgress{VM: g.Name(), Snapshot: options.Name, Phase: api.SnapshotTaking}
	progress(work)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, s.StateDir, cancel)()
	var whyNotQuiesced error
	how := captureOptions{SnapshotOptions: options, onFailedFreeze: func(cause error) { whyNotQuiesced = cause }}
	stored, err := s.captureAndStore(ctx, g, how, store, work, progress)
	if errors.Is(err, memory.ErrPageNotCaptured) {
		s.Log.Info("retrying the snapshot with all of the guest's memory", "vm", g.Name(), "reason", err)
		stored, err = s.captureAndStore(ctx, g, how, store, work, progress)
	}
	if err != nil {
		return snap, nil, causeOr(ctx, err)
	}
	snap = storedSnapshot{stored, store, []string{s.Node}}
	if whyNotQuiesced != nil && !snap.Quiesced {
		warnings = append(warnings, s.reportFailedFreeze(snap.Record, whyNotQuiesced))
	}
	if err := g.UpdateOwnedRecord(func(r *records.Guest) { r.Snapshots = snap.SelfAndAncestorIDs() }); err != nil {
		warnings = append(warnings, fmt.Sprintf("cannot record the snapshot as the parent of the guest's current state: %v", err))
	}
	text := fmt.Sprintf("snapshot %s of %s taken; the guest was paused for %d ms", snap.Name, g.Name(), snap.Pause.Milliseconds())
	s.Journal.Record(events.Info, "snapshot-taken", g.Name(), text)
	return snap, warnings, nil
}

// withoutImpossibleMemory leaves out the memory of a guest that has a PCI device.
func withoutImpossibleMemory(g *guest.Guest, options api.SnapshotOptions) (_ api.SnapshotOptions, warnings []string) {
	if !g.Spec().HasDevice(hostdev.PCI) || options.NoMemory {
		return options, nil
	}

	options.NoMemory = true
	if g.IsRunning() {
		warnings = append(warnings, "the snapshot has no memory, because "+specs.WhyPCIRulesOutMemoryCapture)
	}
	return options, warnings
}

// reportFailedFreeze returns the warning. A backup also gets an event, because nobody may be watching.
func (s *Service) reportFailedFreeze(snap snapshot.Record, cause error) string {
	text := fmt.Sprintf("the disks of %s were captured as after a power cut, without quiescing: %s", snap.Spec.Name, events.JoinLines(cause.Error()))
	if snap.Backup {
		s.Journal.Record(events.Warning, "backup-not-quiesced", snap.Spec.Name, text)
	}
	return text
}

// captureOptions adds what no user can ask for.
type captureOptions struct {
	api.SnapshotOptions
	isRecoveryPoint bool
	previousID      string            // the last recovery point, which is none of the guest's ancestors
	onFailedFreeze  func(cause error) // may be nil
}

// captureAndStore captures the guest at one point in time and writes the capture to the store. It
// fails with memory.ErrPageNotCaptured if the store needs a page that the incremental memory capture left
// out. The next call then captures all of the memory.
func (s *Service) captureAndStore(ctx context.Context, g *guest.Guest, options captureOptions, store *snapshot.Store,
	work api.SnapshotProgress, progress func(api.SnapshotProgress),
) (stored snapshot.Snapshot, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	suspects, err := s.suspectIDs(ctx, store, g.ID) // this node may have held the replica
	if err != nil {
		return stored, err
	}
	taking, captured, err := s.capture(ctx, g, store, options)
	if err != nil {
		return stored, causeOr(ctx, err)
	}
	taking.CandidateBaseIDs = without(taking.CandidateBaseIDs, suspects)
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

// capture takes a point-in-time capture of the guest. The caller must close the capture. store has the snapshots
// on which it may be based, and is nil for a capture that is read in full.
func (s *Service) capture(ctx context.Context, g *guest.Guest, store *snapshot.Store,
	options captureOptions,
) (t snapshot.PutRequest, captured *replication.SnapshotCapture, err error) {
	step := func() (err error) {
		t, captured, err = s.captureInStep(ctx, g, store, options)
		return err
	}

	if options.isRecoveryPoint {
		err = g.StepInBackground(ctx, step)
	} else {
		err = g.Step(step)
	}
	return t, captured, err
}

func (s *Service) captureInStep(ctx context.Context, g *guest.Guest, store *snapshot.Store,
	options captureOptions,
) (t snapshot.PutRequest, captured *replication.SnapshotCapture, err error) {
	if err := g.RefuseIf(ctx, "take a snapshot of", guest.InTransition, guest.GivenUpCopy); err != nil {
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
		Spec: spec, QEMU: s.qemuVersion, RunState: string(vm.StateStopped), Time: time.Now(), Backup: options.Backup, Passing: options.Passing,
		LeftOut: s.settingsBesideSpec(g), DiskIDs: now.Record().DiskIDs, Encrypted: g.EncryptedDisks(ctx, spec),
	}
	if options.isRecoveryPoint {
		t.RecoveryPoint, t.Passing, t.Before = true, true, nil
	}
	for i, d := range sizes {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: d.Size})
		if !options.isRecoveryPoint { // the other site maps the pools in the spec
			t.Disks[i].Pool = g.MovedPool(spec.Disks[i])
		}
	}
	t.BootFiles = bootFiles(g.Layout, spec)
	how := replication.CaptureOptions{ID: t.ID, SkipChangeTracking: options.Passing, IsRecoveryPoint: options.isRecoveryPoint}
	if m == nil {
		for _, d := range spec.Disks {
			t.Files = append(t.Files, g.DiskFileChangeToken(d))
		}
		captured, err = g.Primary.Capturer.CaptureOffline(ctx, how)
	} else {
		how.Memory, how.Quiesce, how.IsUnattended = !options.NoMemory, options.Quiesce, options.Scheduled
		how.IsUsableBase = func(id string) bool { return store != nil && store.HasSnapshotWithMemory(ctx, g.ID, id) }
		captured, err = g.Primary.Capturer.CaptureLive(ctx, m, how)
	}
	if err != nil {
		return t, nil, err
	}
	if captured.WhyNotQuiesced != nil && options.onFailedFreeze != nil {
		options.onFailedFreeze(captured.WhyNotQuiesced)
	}
	t.Quiesced = captured.IsQuiesced
	t.Time, t.Pause, t.RunState = captured.Time, captured.Pause, captured.RunState
	if t.RunState == string(vm.StatePaused) && isMeantToExecute(now.Record()) {
		t.RunState = string(vm.StateRunning)
	}
	t.Memory, t.DeviceState, t.Record.Memory = captured.Memory, captured.Devices, captured.Memory != nil
	t.MemoryBaseSnapshotID = captured.BaseSnapshotID
	if t.CandidateBaseIDs, err = captured.IncrementalBaseIDs(ctx); err != nil {
		s.Log.Info("reading the entire disks", "vm", g.Name(), "reason", err)
	}
	if t.DiskChangesSince = captured.ChangedExtents; m == nil {
		t.CandidateBaseIDs = slices.Concat(t.CandidateBaseIDs, []string{options.previousID}, now.Record().Snapshots)
		t.DiskChangesSince = func(ctx context.Context, disk int, earlier string) (sparse.Ranges, error) {
			if changed, err := captured.ChangedExtents(ctx, disk, earlier); err == nil {
				return changed, nil
			}
			return store.StoppedDiskChanges(ctx, t.Record, disk, earlier)
		}
	}
	if options.Full || store == nil {
		t.CandidateBaseIDs = nil
	}
	t.OpenDiskView, t.CheckConsistent, t.Expires = captured.OpenDisk, captured.CheckValid, expiresAt(captured.Time, options.ExpiresAfter())
	return t, captured, nil
}

func bootFiles(l vm.Layout, spec specs.Spec) map[string]string {
	files := map[string]string{}
	if spec.Kernel != "" {
		files[snapshot.KernelPartName] = l.KernelPath()
	}
	if spec.Initrd != "" {
		files[snapshot.InitrdPartName] = l.InitrdPath()
	}
	return files
}

// expiresAt returns the expiry time of a snapshot taken at the given time, or the zero time if it
// never expires.
func expiresAt(at time.Time, after time.Duration) time.Time {
	if after <= 0 {
		return time.Time{}
	}
	return at.Add(after)
}

// HasGuestAgent reports whether the guest agent responds.
func HasGuestAgent(g *guest.Guest) bool {
	m := g.State().Machine()
	return m != nil && m.GuestClockSyncer != nil && m.GuestClockSyncer.GuestAgentStatus().Responding
}

// SnapshotReplica takes a snapshot of another node's guest from the local replica, without disturbing
// the guest. The replica's checkpoint must not be older than notBefore, by the owner's clock.
func (s *Service) SnapshotReplica(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, notBefore time.Time,
	progress func(bytesRead int64),
) (snapshot.Snapshot, error) {
	store, err := s.Local.Open(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, s.StateDir, cancel)()
	request := replication.CheckpointViewOptions{NotOlderThan: notBefore}
	request.Memory, request.IsUsableBaseSnapshot = !options.NoMemory, func(id string) bool { return store.HasSnapshotWithMemory(ctx, g.ID, id) }
	snap, err := s.storeReplicaView(ctx, g, options, store, request, progress)
	if errors.Is(err, memory.ErrPageNotCaptured) {
		request.IsUsableBaseSnapshot = func(string) bool { return false }
		snap, err = s.storeReplicaView(ctx, g, options, store, request, progress)
	}
	if err != nil {
		return snap, causeOr(ctx, fmt.Errorf("snapshot the replica of %s: %w", g.Name(), err))
	}
	return snap, nil
}

func (s *Service) storeReplicaView(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, store *snapshot.Store,
	request replication.CheckpointViewOptions, progress func(read int64),
) (snap snapshot.Snapshot, err error) {
	suspects, err := s.suspectIDs(ctx, store, g.ID)
	if err != nil {
		return snap, err
	}
	hasMemory := request.IsUsableBaseSnapshot
	request.IsUsableBaseSnapshot = func(id string) bool { return !slices.Contains(suspects, id) && hasMemory(id) }

	request.ID = rand.Text()
	replicaView, spec, err := g.Secondary.OpenCheckpointView(ctx, request)
	if err != nil {
		return snap, err
	}
	defer func() { err = errors.Join(err, replicaView.Close()) }()
	t := snapshot.PutRequest{
		Record: snapshot.Record{
			ID: request.ID, VM: g.ID, Name: options.Name, Node: s.Node, Description: options.Description, Before: g.State().Record().Snapshots,
			Spec: spec, QEMU: s.qemuVersion, RunState: replicaView.RunState,
			Time: time.Unix(0, replicaView.Time), Memory: request.Memory, Replica: true, Backup: options.Backup,
			LeftOut: s.settingsBesideSpec(g), DiskIDs: g.State().Record().DiskIDs, Encrypted: g.EncryptedDisks(ctx, spec),
		},
		BootFiles: bootFiles(g.Layout, spec), CheckConsistent: replicaView.CheckImages,
		StaticDisk: func(disk int) snapshot.SparseReader { return replicaView.Disks[disk] },
		DiskChangesSince: func(_ context.Context, disk int, id string) (sparse.Ranges, error) {
			return changedRanges(&replicaView, disk, id)
		},
	}
	for i, d := range spec.Disks {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: replicaView.Disks[i].Size()})
	}
	t.CandidateBaseIDs = without(replicaView.IncrementalBaseCandidates(), suspects)
	if request.Memory {
		t.Memory, t.DeviceState, t.MemoryBaseSnapshotID = replicaView.Memory, replicaView.DeviceState, replicaView.BaseSnapshotID
	}
	if snap, err = store.Put(ctx, t, progress); err != nil {
		return snap, err
	}
	if err := replicaView.MarkStoredAsSnapshot(ctx); err != nil {
		s.Log.Info("the next backup will read the entire replica", "vm", g.Name(), "reason", err)
	}
	return snap, nil
}

// errChangesUnknown means that the changes since a snapshot were not tracked.
var errChangesUnknown = errors.New("the changed blocks are unknown")

func changedRanges(replicaView *checkpoint.ReplicaPointInTimeView, disk int, id string) (sparse.Ranges, error) {
	spans, known := replicaView.ChangedSince(disk, id)
	if !known {
		return nil, errChangesUnknown
	}
	return append(sparse.Ranges{}, spans...), nil // never nil, which would mean that the changes are unknown
}
