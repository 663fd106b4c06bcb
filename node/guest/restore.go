package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"reflect"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// SnapshotRestorer restores a guest from a snapshot.
type SnapshotRestorer struct {
	guest     *state.Guest
	lease     leaseClient
	capturer  pageHashSource
	primary   qemuQuitter
	secondary replicaExcluder
	runner    *run.Runner
	platform  *vm.Platform
	snapshots *snapshot.LocalStore
	agent     backupOpener
	journal   *events.Journal
	ramDir    string

	removedDisks *RemovedDisks

	// Only the guest's goroutine uses these fields.
	retainedAt   time.Time  // when QEMU's RAM file and taps were kept for a restore, or zero
	retainedTaps specs.Spec // spec of those taps
}

// pageHashSource is what a SnapshotRestorer needs of *replication.SnapshotCapturer.
type pageHashSource interface {
	LastSnapshotPageHashes() *memory.SnapshotPageHashes
}

// qemuQuitter is what a SnapshotRestorer needs of *replication.Primary.
type qemuQuitter interface {
	QuitPaused(ctx context.Context, m *state.Machine)
}

// replicaExcluder is what a SnapshotRestorer needs of *replication.Secondary.
type replicaExcluder interface {
	ExcludeReplica(change func() error) error
}

// backupOpener is what a SnapshotRestorer needs of the Agent.
type backupOpener interface {
	OpenBackupStore(ctx context.Context, target string) (*snapshot.Store, error)
}

// startPending carries out the guest's pending snapshot restore, if there is one, and returns the
// resumed machine. It returns nil if the caller must boot the guest: there is no restore, or the
// snapshot's memory is absent or unusable.
func (sr *SnapshotRestorer) startPending(ctx context.Context) (*state.Machine, error) {
	g := sr.guest
	st := g.State()
	restore := st.PendingRestore()
	if restore == nil {
		if st.LocalState().Restore != nil { // obsolete: another node has run the guest since
			return nil, sr.dropObsolete()
		}
		return nil, nil
	}
	if err := sr.applyDisks(ctx, *restore); err != nil {
		return nil, err
	}
	if !restore.Memory {
		return nil, nil
	}
	began := time.Now()
	m, err := sr.resume(ctx, *restore)
	if ctx.Err() != nil || errors.Is(err, run.ErrNoLease) || errors.Is(err, vm.ErrMissingPrerequisite) || errors.Is(err, vm.ErrNoSpace) {
		return nil, err // not the snapshot's fault, so keep the restore pending
	}
	name := g.Name()
	if err != nil {
		text := fmt.Sprintf("%s boots from the disks of snapshot %s, because its memory cannot be used: %s",
			name, restore.Name, events.JoinLines(err.Error()))
		sr.journal.Record(events.Warning, "snapshot-booted", name, text)
		return nil, g.UpdateLocalState(func(p *records.LocalState) { p.Restore, p.Resuming = nil, "" })
	}
	text := fmt.Sprintf("%s resumed from snapshot %s in %d ms", name, restore.Name, time.Since(began).Milliseconds())
	sr.journal.Record(events.Info, "guest-restored", name, text)
	return m, nil
}

// applyDisks installs the snapshot's spec and disks in the stopped guest. It is idempotent. For a
// snapshot without memory, this completes the restore.
func (sr *SnapshotRestorer) applyDisks(ctx context.Context, restore records.PendingRestore) error {
	g := sr.guest
	epoch := g.State().Epoch()
	if err := sr.installDisks(ctx, restore); err != nil {
		return fmt.Errorf("restore %s: %w", g.Name(), err)
	}
	var replaced []string
	err := g.UpdateRecord(func(r *records.Guest) {
		before, pending := r.Spec, r.Pending
		r.Spec, r.Paused, r.Snapshots = records.WithSettingsOf(restore.Spec, r.Spec), nil, restore.From
		r.DiskIDs = restore.DiskIDs
		r.RenewGenerationID()
		if r.Pending, replaced = pending.After(before, r.Spec); len(r.Pending.Disks()) < len(pending.Disks()) {
			replaced = append(replaced, "disks")
		}
		r.Operations = r.Operations.WithCommitted(operation.Restore)
	})
	if err == nil && len(replaced) > 0 {
		text := fmt.Sprintf("snapshot %s of %s replaces the pending changes of its %s", restore.Name, g.Name(), strings.Join(replaced, " and "))
		sr.journal.Record(events.Warning, "guest-changed", g.Name(), text)
	}
	if err == nil {
		g.DisposeOfRemovedTPM(sr.journal)
		err = g.UpdateLocalState(func(p *records.LocalState) {
			restore.SwitchToRestoredDisks(p)
			p.Epoch, p.From, p.SwitchedOver, p.PostCopy, p.ReplicatedSizes = epoch, nil, nil, nil, nil
		})
	}
	if err == nil {
		err = g.Ledger().EndRestore()
	}
	if err != nil {
		return fmt.Errorf("restore %s: %w", g.Name(), err)
	}
	return nil
}

// finishInterrupted completes an interrupted snapshot restore of a guest that is meant to stay
// stopped. Such a guest may already have the snapshot's spec while some of its disks are still the
// old ones. Shared disks wait for the next start, because this node may have lost them to the partner meanwhile.
func (sr *SnapshotRestorer) finishInterrupted(ctx context.Context) error {
	st := sr.guest.State()
	restore := st.PendingRestore()
	switch {
	case st.LocalState().Restore == nil: // only the ledger may lag behind
		return sr.guest.Ledger().EndRestore()
	case restore == nil:
		return sr.finishPatches()
	case st.InPlannedStop() || st.ShouldRun() || sr.guest.Spec().HasSharedDisks():
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, 2*settleTimeout)
	defer cancel()
	return sr.applyDisks(ctx, *restore)
}

// readMemory writes the snapshot's memory to file. It returns whether the guest was running, the
// capture time and the device state. live is a memory mapping of file if the file still holds the
// guest's previous memory, and nil otherwise.
func (sr *SnapshotRestorer) readMemory(
	ctx context.Context, from records.PendingRestore, file *memory.WritableImage, live *memory.Image,
) (wasRunning bool, captured time.Time, devices []byte, err error) {
	open := sr.snapshots.Open
	if from.Target != "" {
		open = func(ctx context.Context) (*snapshot.Store, error) {
			return sr.agent.OpenBackupStore(ctx, from.Target)
		}
	}
	snapshots, err := open(ctx)
	if err != nil {
		return false, captured, nil, err
	}
	snap, err := snapshots.Get(ctx, from.Snapshot)
	if err != nil {
		return false, captured, nil, err
	}
	devices, err = snapshots.RestoreMemory(ctx, from.Snapshot, file, int64(sr.guest.Spec().MemoryFileSize()), sr.memoryBaseline(ctx, live))
	return snap.RunState == string(vm.StateRunning), snap.Time, devices, err
}

// memoryBaseline returns which pages of live, the RAM of the guest's previous QEMU, have changed
// since the guest's last snapshot. A restore uses that to skip pages that are already correct. It
// returns nil if the changes are unknown.
func (sr *SnapshotRestorer) memoryBaseline(ctx context.Context, live *memory.Image) *snapshot.IncrementalMemoryRestoreBase {
	last := sr.capturer.LastSnapshotPageHashes()
	if live == nil || last == nil {
		return nil
	}
	changed, err := last.ChangedPages(ctx, live)
	if err != nil {
		return nil
	}
	return &snapshot.IncrementalMemoryRestoreBase{ID: last.ID, Changed: snapshot.PageExtents(changed.Runs())}
}

// openMemoryFile opens the file that will back the guest's memory. If the file of the guest's
// previous QEMU process was kept, it is reused, because most pages are usually unchanged. Otherwise
// a new file is created.
func (sr *SnapshotRestorer) openMemoryFile() (file *memory.WritableImage, reused bool, err error) {
	path, size := sr.guest.Layout.RAMPath(), int64(sr.guest.Spec().MemoryFileSize())
	allocated := int64(0)
	if !sr.retainedAt.IsZero() {
		sr.retainedAt = time.Time{}
		if file, err := memory.OpenWritableImage(path, size); err == nil {
			if allocated, err = memory.AllocatedBytes(path); err == nil && sr.checkMemorySpace(size-allocated) == nil {
				return file, true, nil
			}
			_ = file.Close()
		}
	}
	if err := errors.Join(removeIfExists(path), sr.checkMemorySpace(size)); err != nil {
		return nil, false, err
	}
	file, err = memory.CreateImage(path, size)
	return file, false, err
}

// checkMemorySpace returns an error unless the RAM directory has size bytes free.
func (sr *SnapshotRestorer) checkMemorySpace(size int64) error {
	free, err := disk.FreeSpace(sr.ramDir)
	if err == nil && free < size {
		err = fmt.Errorf("%w: the memory of %s needs %v, %v are free at %s", vm.ErrNoSpace, sr.guest.Name(), specs.Size(size), specs.Size(free), sr.ramDir)
	}
	return err
}

// retainTimeout is how long the memory file and taps of a guest that was killed for a restore are
// retained for its restart.
const retainTimeout = 10 * time.Second

// cleanUpAfterExit cleans up after QEMU has exited. If an unprotected guest is about to be restored from a
// snapshot with memory, its memory file and taps are retained briefly for reuse.
func (sr *SnapshotRestorer) cleanUpAfterExit() {
	g := sr.guest
	st := g.State()
	restore, protected := st.PendingRestore(), st.Record().Spec.Protection.Level != specs.ProtectNone
	if restore != nil && restore.Memory && !protected && sameTaps(restore.Spec, st.Record().Spec) {
		sr.retainedAt, sr.retainedTaps = time.Now(), restore.Spec
		sr.runner.RemoveReplicationFiles(g)
		if err := removeIfExists(g.Layout.GuardConfigPath()); err != nil { // a leftover configuration would make adopt look for a running guard
			g.Log.Warn("cannot remove the guard configuration of the stopped guest", "error", err)
		}
		return
	}
	sr.runner.CleanUpAfterExit(g)
}

// cleanUpRetained removes the memory file and tap devices that were kept for a restore, if no restore
// has used them.
func (sr *SnapshotRestorer) cleanUpRetained() {
	if !sr.retainedAt.IsZero() {
		sr.retainedAt = time.Time{}
		sr.runner.CleanUpAfterExit(sr.guest)
	}
}

// cleanUpIfExpired is like cleanUpRetained, once retainTimeout has passed.
func (sr *SnapshotRestorer) cleanUpIfExpired() {
	if time.Since(sr.retainedAt) > retainTimeout {
		sr.cleanUpRetained()
	}
}

// isRetaining reports whether a memory file and taps wait for a restore.
func (sr *SnapshotRestorer) isRetaining() bool { return !sr.retainedAt.IsZero() }

// forgetRetained follows a start, whose QEMU uses whatever was kept.
func (sr *SnapshotRestorer) forgetRetained() { sr.retainedAt = time.Time{} }

func removeIfExists(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// Restore restores the guest, which this node must own, from a snapshot whose disks are already on
// this node. A running guest is killed first. A stopped guest stays stopped if the snapshot has no
// memory.
func (sr *SnapshotRestorer) Restore(ctx context.Context, restore records.PendingRestore) error {
	return sr.RestoreDifferences(ctx, restore, nil)
}

// errStartedMeanwhile refuses a restore whose differences may be incomplete.
var errStartedMeanwhile = errors.New("the guest has started or stopped meanwhile, so nothing was restored; try again")

// RestoreDifferences is Restore for a restore that may have Differences. They were found while the guest was paused in that
// QEMU, or was stopped if it is nil.
func (sr *SnapshotRestorer) RestoreDifferences(ctx context.Context, restore records.PendingRestore, paused *state.Machine) error {
	g := sr.guest
	hasDifferences := len(restore.Differences) > 0
	if !g.IsOwner() || g.IsRemoved() { // nobody would confirm that the replica is outdated
		return errNotOwned(g, "restore")
	}

	g.BeginPlannedStop(StartTimeout)
	defer g.EndPlannedStop(true)
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return err
	}
	// The replica is normally marked outdated at boot, but a guest that stays stopped does not
	// boot. Without this step, a migration or failover would use the disks from before the restore.
	if !g.ShouldRun() {
		if err := sr.lease.outdateReplica(ctx); err != nil {
			return err
		}
		if m == nil {
			restore.Stage = records.RestoreOutdated
		}
	}
	checkOwner := func(st state.State) error {
		if !st.IsOwner() || st.Removed() {
			return fmt.Errorf("node %s owns the guest now", st.OwnerName())
		}
		if hasDifferences && (st.Machine() != paused || st.Starting()) {
			return errStartedMeanwhile
		}
		if st.HasHalfRestoredDisks() { // they stay so until this restore has replaced them
			restore.Stage = records.RestoreInstalling
		}
		restore.Epoch = st.Epoch()
		return nil
	}
	if err := g.UpdateLocalStateIf(checkOwner, func(p *records.LocalState) { p.Restore = &restore }); err != nil {
		return err
	}
	if m == nil {
		m = g.State().Machine()
	}
	if m != nil {
		// The restore is committed. If the planned stop ended before the exit is handled, the guest would stay off.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), StartTimeout)
		defer cancel()
		if hasDifferences {
			sr.quit(ctx, m)
		}
		if err := m.Kill(ctx); err != nil {
			return err
		}
		if err := g.Await(ctx, func(s *state.State) bool { return s.Machine() != m && !s.HandlingExit() }); err != nil {
			return err
		}
	}
	if restore.Memory || g.ShouldRun() {
		return nil // the guest's goroutine finishes the restore
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), StartTimeout)
	defer cancel()
	return sr.applyDisks(ctx, restore)
}

// quitTimeout is how long a paused QEMU may take to exit before it is killed.
const quitTimeout = 5 * time.Second

// quit gives QEMU the chance of a clean exit. After a kill, the next resync would compare the whole activity log, and a verification all data.
func (sr *SnapshotRestorer) quit(ctx context.Context, m *state.Machine) {
	ctx, cancel := context.WithTimeout(ctx, quitTimeout)
	defer cancel()

	sr.primary.QuitPaused(ctx, m)
	select {
	case <-m.Done():
	case <-ctx.Done():
	}
}

// resume loads the snapshot's memory into a new QEMU process. The snapshot's disks must already be
// installed. The restore stays pending until just before the guest continues, so the next agent can
// repeat it if this agent dies.
func (sr *SnapshotRestorer) resume(ctx context.Context, from records.PendingRestore) (*state.Machine, error) {
	g := sr.guest
	st, ram := g.State(), g.Layout.RAMPath()
	if err := sr.platform.CheckPrerequisites(g.Spec()); err != nil {
		return nil, err
	}
	file, reused, err := sr.openMemoryFile()
	if err != nil {
		return nil, err
	}
	var live *memory.Image
	if reused {
		if live, err = memory.OpenImage(ram, int64(g.Spec().MemoryFileSize())); err == nil {
			defer live.Close() // unmap only after the guest has resumed, because unmapping takes 50 ms per GiB
		}
	}
	var captured time.Time
	wasRunning, savedState := false, string(vm.StatePaused)
	m, err := sr.runner.StartFromSavedState(ctx, g, st.Epoch(), run.SavedState{
		RAM: ram, ShouldRun: func() bool { return wasRunning }, CapturedAt: func() time.Time { return captured },
		LoadRAM: func(ctx context.Context) (devices []byte, err error) {
			if wasRunning, captured, devices, err = sr.readMemory(ctx, from, file, live); wasRunning {
				savedState = string(vm.StateRunning)
			}
			return devices, err
		},
		Commit: func(context.Context) error {
			paused := !wasRunning
			return errors.Join(
				g.UpdateRecord(func(r *records.Guest) { r.Paused = &paused }),
				g.UpdateLocalState(func(p *records.LocalState) { p.Restore, p.Resuming = nil, savedState }),
			)
		},
	}, vm.StartOptions{UseReplicaDisks: st.LocalState().Replica, ReuseTaps: reused && sameTaps(sr.retainedTaps, g.Spec())})
	if err = errors.Join(err, file.Close()); err != nil {
		return nil, errors.Join(err, removeIfExists(ram))
	}
	m.RestoredFromSnapshot = true
	if err := g.UpdateLocalState(func(p *records.LocalState) { p.Resuming = "" }); err != nil {
		g.Log.Warn("cannot store that the guest was restored; the next agent will find out", "error", err)
	}
	return m, nil
}

// sameTaps reports whether two specs need identical tap devices.
func sameTaps(a, b specs.Spec) bool {
	return reflect.DeepEqual(a.NICs, b.NICs) && a.UsesVhost() == b.UsesVhost() && a.Queues == b.Queues
}
