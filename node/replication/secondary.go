package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// localGuest is what a Secondary and its parts share: the guest, and where its replica's files are on this node.
type localGuest struct {
	guest *state.Guest
	host  *Service
}

func (s *localGuest) partner() string { return s.host.Peers.PartnerOf(s.guest.ID) }

func (s *localGuest) partnerLastSeen() time.Time { return s.host.Peers.LastSeen(s.partner()) }

// Secondary holds one guest's replica while another node owns the guest, and promotes it on failover.
type Secondary struct {
	localGuest
	Standby  *Standby
	Diverged *DivergedStore
	Shared   *SharedDisks

	replicaMu sync.Mutex             // held while the replica is opened, closed or prepared
	opened    map[string]os.FileInfo // the images as last opened, by path; guarded by replicaMu
	released  bool                   // the replica of an ended seat has given up its memory; only the guest's goroutine uses it
	reported  bool                   // Run has been called before; only the guest's goroutine uses it
	ages      ageEstimator
	seeding   seedActivity

	wasClosedForEdit bool                  // see closeIfEdited; guarded by replicaMu
	damage           atomic.Pointer[error] // see knownDamage; changed under replicaMu

	kernelSilent   chan struct{} // signals that a fast failover waits for a sync of the replica; capacity 1
	storageFailure atomic.Value  // a string that says how the replica's storage has failed; unset or "" if it works
	servedBytes    atomic.Int64  // bytes of memory served in post-copy migrations
	hiddenAt       atomic.Int64  // nanoseconds from the host's boot until a disk's volume was last found locked
}

// NewSecondary returns the secondary for a guest. It does not open the replica.
func NewSecondary(host *Service, guest *state.Guest) *Secondary {
	local := localGuest{guest, host}
	s := &Secondary{localGuest: local, kernelSilent: make(chan struct{}, 1)}
	s.Standby = &Standby{localGuest: local, firstCheckpoint: make(chan struct{}, 1)}
	s.Diverged = &DivergedStore{localGuest: local, replicaMu: &s.replicaMu}
	s.Shared = &SharedDisks{localGuest: local, standby: s.Standby}
	if guest.State().LocalState().Seed { // the owner may be about to reconnect to this new agent
		s.seeding.endedAt = time.Now()
	}
	return s
}

// replicaPollInterval is how often the replica is checked for changes to report to the lease core.
const replicaPollInterval = 200 * time.Millisecond

// Run performs the secondary role until ctx is canceled. It opens the replica after an agent start,
// maintains the standby, and reports to the lease core whether failover is possible. The
// replication streams themselves are served by Service.Handlers.
func (s *Secondary) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if s.guest.IsBystander() {
			s.standBy(ctx)
		} else {
			s.holdReplica(ctx)
		}
	}
}

// ExcludeReplica runs a change of this node's disks, which do not become a replica meanwhile.
func (s *Secondary) ExcludeReplica(change func() error) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	return change()
}

// standBy does the little that a bystander must do, and waits for a change. It needs no further goroutines.
func (s *Secondary) standBy(ctx context.Context) {
	s.Diverged.lastEmpty.Store(nil)
	for _, changed := s.guest.Watch(); s.guest.IsBystander() && ctx.Err() == nil; _, changed = s.guest.Watch() {
		s.RecheckHostPrerequisites()
		s.discardUnneededCopy()
		s.disposeOfTPMState()
		awaitChange(ctx, changed, nil)
	}
}

// holdReplica returns when ctx is done or this node has become a bystander.
func (s *Secondary) holdReplica(ctx context.Context) {
	_, err := s.open(ctx)
	if err != nil && !errors.Is(err, errNoReplica) {
		s.guest.Log.Error("cannot open the replica", "error", err)
	}
	if errors.Is(err, vm.ErrMissingPrerequisite) {
		defer task.Start(ctx, s.openWhenMounted)()
	}
	defer task.Start(ctx, s.watchPrerequisites)()
	defer task.Start(ctx, s.watchStorage)()
	defer task.Start(ctx, s.watchStoppedReplica)()
	defer task.Start(ctx, s.Standby.maintain)()
	ticker := time.NewTicker(replicaPollInterval)
	defer ticker.Stop()
	lastReport := ha.StandbyReplicaReport{}
	if !s.reported { // the lease core starts out assuming "no replica", so do not report that: each report makes it scan all guests
		lastReport, s.reported = ha.StandbyReplicaReport{Guest: ha.GuestID(s.guest.ID)}, true
	}
	report := func(state ha.StandbyReplicaReport) {
		if state != lastReport {
			lastReport = state
			s.host.Runner.Core.Submit(state)
		}
	}
	var last lastCheckpoint
	for isKernelSilent := false; ; {
		s.closeIfDamaged(ctx)
		s.replaceDamagedMemory(ctx)
		s.closeIfEdited(ctx)
		s.discardAbandonedDisk()
		s.releaseEndedSeat()
		current, changed := s.guest.Watch()
		s.syncBeforeClaim(report, s.candidate(ctx), isKernelSilent)
		if rep := current.Replica(); rep != nil && !current.IsOwner() {
			if err := s.dropObsoleteCheckpoint(ctx, rep); err != nil && ctx.Err() == nil {
				s.guest.Log.Debug("cannot invalidate an obsolete checkpoint; will retry", "error", err)
			}
		}
		s.refreshRecoveryPoint(ctx)
		s.discardUnneededCopy()
		s.disposeOfTPMState()
		holdsNothing := current.Replica() == nil && current.ReplicaRecoveryPoint().To == "" && current.StandbyStatus().State != model.StandbyReady
		if s.guest.IsBystander() && holdsNothing {
			return
		}
		if pending := s.releaseImage(ctx, &last); !pending && (current.Replica() == nil || current.IsStoppedAndIdle()) {
			awaitChange(ctx, changed, nil)
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			isKernelSilent = false
		case <-s.kernelSilent:
			isKernelSilent = true
		}
	}
}

// dormantPollInterval is the time between checks of a guest that is stopped or has no replica on
// this node.
const dormantPollInterval = 30 * time.Second

// awaitChange waits until changed or wake is ready, for at most dormantPollInterval. It reports
// whether wake was ready.
func awaitChange(ctx context.Context, changed, wake <-chan struct{}) (woken bool) {
	timer := time.NewTimer(dormantPollInterval)
	defer timer.Stop()
	select {
	case <-wake:
		return true
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
	}
	return false
}

var errNoReplica = errors.New("this node has no replica of the guest")

// open returns the local replica and opens it if necessary. It fails with errNoReplica if there is
// none.
func (s *Secondary) open(ctx context.Context) (*checkpoint.Replica, error) {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	return s.openLocked(ctx)
}

func (s *Secondary) openLocked(ctx context.Context) (*checkpoint.Replica, error) {
	now := s.guest.State()
	if now.Replica() != nil {
		return now.Replica(), nil
	}
	local := now.LocalState()
	if local.Prepared == 0 || hasEndedSeat(now) {
		return nil, errNoReplica
	}
	if unmounted := s.unmountedDisk(); unmounted != "" {
		return nil, fmt.Errorf("open the replica: %w: %s", vm.ErrMissingPrerequisite, unmounted)
	}
	if damage := s.findDamage(ctx); damage != nil {
		s.setDamage(damage)
		return nil, fmt.Errorf("the replica is damaged: %w", damage)
	}
	config := s.replicaConfig(local)
	for _, image := range config.Disks {
		if local.DisksBeforeGrowth != nil && disk.IsThinVolume(image.Path) {
			if err := disk.GrowThinVolume(ctx, image.Path, image.Size); err != nil {
				return nil, fmt.Errorf("open the replica: %w", err)
			}
		}
	}
	if err := os.MkdirAll(s.guest.Layout.DisksDir(), 0o700); err != nil { // may not exist if all disks are relocated
		return nil, fmt.Errorf("open the replica: %w", err)
	}
	rep, err := checkpoint.OpenReplica(ctx, config)
	if isDamage(err) {
		s.setDamage(err)
	}
	if err != nil {
		return nil, err
	}
	if err := errors.Join(s.Diverged.checkRetention(local, rep), s.markSwitchoverDisksConsistent(local, rep), s.recordOpenedImages(local)); err != nil {
		return nil, errors.Join(err, rep.Close())
	}
	s.setDamage(nil)
	s.guest.SetReplica(rep)
	s.finishGrowth()
	return rep, nil
}

// imageConfig returns the part of replicaConfig that describes the images.
func (s *Secondary) imageConfig(local records.LocalState) checkpoint.ReplicaConfig {
	config := checkpoint.ReplicaConfig{
		Dir: s.replicaDir(), BootID: s.guest.Boot.ID(), BootTime: time.Now().Add(-s.guest.Boot.Uptime()),
		WatchesImages: local.Epoch == 0, // otherwise a promotion has begun, and the guest may have written to them
	}
	for i, d := range local.Disks {
		image := checkpoint.DiskImage{Name: d.Name, Path: s.replicaDisk(d.Name), Size: d.Size, UndoBase: s.undoBase(d.Name)}
		if local.DisksBeforeGrowth != nil {
			image.PreviousSize = local.DisksBeforeGrowth[i].Size
		}
		config.Disks = append(config.Disks, image)
	}
	return config
}

func (s *Secondary) replicaConfig(local records.LocalState) checkpoint.ReplicaConfig {
	config := s.imageConfig(local)
	config.UUID, config.Epoch, config.RAMDir = s.guest.ID, local.Prepared, s.host.RAMDir
	config.Log, config.OnEvent = s.guest.Log, s.warn
	config.Ledger, config.DivergedBlockLog = s.guest.Ledger(), s.Diverged.retention(local)

	config.OwnerSilentSince = func() time.Time { return s.host.Peers.UnreachableSince(s.partner()) }
	config.OwnerLastSeen = s.partnerLastSeen

	config.MaxRAM = func() int64 { return int64(s.guest.Spec().MemoryFileSize()) }
	config.SpareMemory = func() int64 { return s.host.Guests.SpareBytesForReplicaRAM(s.guest) }
	config.UnreservedMemory = func() int64 { return s.host.Guests.UnreservedBytes(s.guest) }
	config.SpendMemory = func(bytes int64) { s.host.Guests.SpendSpareBytes(bytes) }
	return config
}

// warn logs a warning event for the guest.
func (s *localGuest) warn(kind, text string) {
	s.host.Journal.Record(events.Warning, kind, s.guest.Name(), text)
}

func (s *localGuest) replicaDir() string { return filepath.Join(s.guest.Layout.State, "replica") }

func (s *localGuest) replicaDisk(name string) string {
	return s.guest.DiskLayout().DiskFile(specs.Disk{Name: name}, true).Path
}

// undoBase returns the path that locates the undo logs of a replica's disk.
func (s *localGuest) undoBase(name string) string {
	if path := s.replicaDisk(name); !disk.IsHostDevice(path) {
		return path
	}
	return filepath.Join(s.guest.Layout.State, "device-"+name)
}

// Close closes the replica, which ends its streams.
func (s *Secondary) Close() {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	s.closeLocked()
}

func (s *Secondary) closeLocked() {
	replica := s.guest.State().Replica()
	if replica == nil {
		return
	}
	if err := replica.Close(); err != nil {
		s.guest.Log.Warn("cannot close the replica cleanly", "error", err)
	}
	s.guest.SetReplica(nil)
}

// OnBecameOwner stops the standby, closes the replica and deletes its undo logs once this node owns
// the guest. It does nothing while a failover is pending, because the failover needs all three.
func (s *Secondary) OnBecameOwner() {
	if s.guest.State().PendingFailover() == nil {
		s.Standby.Stop("this node owns the guest")
		s.Close()
		s.discardUndo()
	}
}

// CleanUpAfterFailover waits until the failover of the guest to this node is complete, then deletes
// the replica's undo logs.
func (s *Secondary) CleanUpAfterFailover(ctx context.Context) {
	if s.guest.Await(ctx, func(s *state.State) bool { return s.PendingFailover() == nil }) == nil {
		s.discardUndo()
	}
}

// freeReplicaMemory deletes what is left of the checkpoints of a replica that has been promoted and closed.
func (s *Secondary) freeReplicaMemory() {
	if err := s.RemoveReplica(); err != nil {
		s.guest.Log.Warn("cannot free the memory of the guest's former replica", "error", err)
	}
}

// discardUndo deletes the undo logs and checkpoints of a replica that has been promoted. The guest has continued
// from the disks, so they must not be rolled back any more.
func (s *Secondary) discardUndo() {
	s.replicaMu.Lock() // if the partner takes the guest back, a new replica must not open these disks meanwhile
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	if !now.IsOwner() || now.PendingFailover() != nil || now.LocalState().Prepared != 0 || now.Replica() != nil {
		return
	}
	s.freeReplicaMemory()
	for _, d := range now.Record().Spec.Disks {
		if err := checkpoint.DiscardUndoLogs(s.undoBase(d.Name)); err != nil {
			s.guest.Log.Warn("cannot delete the undo logs of the guest's former replica", "error", err)
		}
	}
}

// IsFailoverIncomplete reports whether a failover was interrupted before the replica's disks were
// rolled back to the checkpoint. A QEMU left over from such a failover must never be resumed,
// because its memory does not match the disks.
func (s *Secondary) IsFailoverIncomplete(ctx context.Context) (bool, error) {
	replica, err := s.open(ctx)
	if errors.Is(err, errNoReplica) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	status, err := replica.Status(ctx)
	return err != nil || status.HasMemory, err
}

// StandbyStatus returns the state of the local standby, as reported to the guest's owner. ok
// is false if this node owns the guest or has no state to report.
func StandbyStatus(guestState *state.State) (standby records.StandbyStatus, ok bool) {
	return guestState.StandbyStatus(), !guestState.IsOwner() && !guestState.IsUnseated() && guestState.StandbyStatus().State != ""
}

// RemoveReplica deletes the replica's metadata and memory image, but not its disk images.
func (s *Secondary) RemoveReplica() error {
	return replica.Remove(replica.Config{Dir: s.replicaDir(), RAMDir: s.host.RAMDir, Name: s.guest.ID})
}

// CheckpointViewOptions are the options of OpenCheckpointView.
type CheckpointViewOptions struct {
	checkpoint.PointInTimeViewOptions
	NotOlderThan time.Time // a checkpoint taken before this time, by the owner's clock, is an error
}

// OpenCheckpointView returns a read-only view of the replica's last checkpoint, and the spec that
// matches it. Replication continues while the view is open. The caller must close the view.
func (s *Secondary) OpenCheckpointView(ctx context.Context, opts CheckpointViewOptions) (view checkpoint.ReplicaPointInTimeView, spec specs.Spec, err error) {
	now := s.guest.State()
	if now.Replica() == nil || now.IsOwner() || now.LocalState().Prepared != now.Epoch() {
		return view, spec, errNoReplica
	}
	if view, err = now.Replica().OpenPointInTimeView(ctx, opts.PointInTimeViewOptions); err != nil {
		return view, spec, err
	}
	spec = s.guest.Spec()
	switch at := time.Unix(0, view.Time); {
	case view.Epoch != now.Epoch() || at.Before(opts.NotOlderThan):
		err = fmt.Errorf("the replica is behind: its last checkpoint is from %s", at.Format(time.DateTime))
	case !bytes.Equal(view.SpecHash, records.HardwareHash(spec)):
		err = errors.New("the hardware of the guest has just changed")
	}
	if err != nil {
		err = errors.Join(err, view.Close())
	}
	return view, spec, err
}
