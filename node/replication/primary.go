package replication

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/wait"
)

// Primary replicates one guest to the peer while this node owns the guest.
type Primary struct {
	Relocator *DiskRelocator
	Capturer  *SnapshotCapturer
	Pacer     MigrationThrottler
	Output    *OutputBuffer

	guest    *state.Guest
	host     *Service
	disks    []records.DiskSize // virtual sizes of the disks; only the Replicate goroutine uses it
	mode     string             // protection level being replicated, with ft counted as resume; only the Replicate goroutine uses it
	reconfig reconfigSlot
	dirty    dirtyLogCache
	// quiesced is set if replication ended with a completed switchover, so that QEMU was killed
	// with no write in flight. It needs no lock: Replicate writes it, and RecordQEMUExit uses it
	// only after Replicate has returned.
	quiesced         bool
	pageCacheTrusted bool        // see dropUntrustedPageCache
	exitDelayed      atomic.Bool // QEMU stays alive after the guest's shutdown
	// backgroundVerify is the periodic comparison of the replica with the guest, or nil if none is
	// running.
	backgroundVerify atomic.Pointer[backgroundJob]

	endLink atomic.Pointer[context.CancelCauseFunc] // ends the latest link to the replica; nil before the first

	seedMu sync.Mutex // held by SeedReplica
	seed   atomic.Pointer[activeSeed]

	mu         sync.Mutex
	stopReason string // why replication last stopped; cleared when the replica is in sync again
}

// NewPrimary returns the primary for a guest. Replication starts with Replicate.
func NewPrimary(host *Service, guest *state.Guest) *Primary {
	s := &Primary{Pacer: MigrationThrottler{guest}, guest: guest, host: host, reconfig: reconfigSlot{guest: guest}}
	s.Relocator, s.Capturer, s.Output = &DiskRelocator{primary: s, guest: guest}, &SnapshotCapturer{primary: s, guest: guest, host: host}, &OutputBuffer{primary: s}
	return s
}

// ReplicaNode returns the name of the node that the guest is replicated to, or "" if there is none.
// It can change while the guest runs, so every connection asks again.
func (s *Primary) ReplicaNode() string { return s.host.Peers.PartnerOf(s.guest.ID) }

// dial opens a connection to the guest's replica node.
func (s *Primary) dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error) {
	return s.host.Peers.DialBulk(ctx, s.ReplicaNode(), purpose, s.guest.ID, opts)
}

// Range of the backoff between attempts to connect to the peer's replica.
const (
	minRetryDelay = 200 * time.Millisecond
	maxRetryDelay = 5 * time.Second
)

// Replicate keeps the running guest's replica in sync at the currently configured protection level,
// until ctx is canceled. When the level changes, or a disk resize or hotplug is requested,
// Replicate closes its checkpoint.Protector and creates a new one. It applies the resize or hotplug
// in between, while the disks have no mirrors.
func (s *Primary) Replicate(ctx context.Context, m *state.Machine) {
	defer s.CloseProtector() // adopting a QEMU may have created a protector already, so close it even if the loop never runs
	defer s.clearAlarms(alarmTracking)
	s.completeHotplug(ctx, m)
	s.Capturer.recoverInterrupted(ctx, m)
	s.Relocator.recoverInterrupted(ctx, m)
	defer task.Start(ctx, func(ctx context.Context) { s.Output.run(ctx, m) })()
	defer task.Start(ctx, func(ctx context.Context) { s.finishShutdown(ctx, m) })()
	waitAfterResume(ctx, m)
	s.exitDelayed.Store(false)
	for ctx.Err() == nil {
		s.delayExit(ctx, m)
		s.reconcileDiskSizes(ctx, m)
		level := s.level()
		if s.guest.State().Protector() != nil && (s.mode != replicationMode(level) || level == vm.ProtectNone) {
			// The existing disk mirrors do not match the protection level. Either the level changed
			// while this agent adopted the guest, or the previous agent died before it had stopped
			// them. stopMirror logs its own errors.
			_ = s.stopMirror(ctx)
			s.CloseProtector()
		}
		modeCtx, cancelMode := context.WithCancel(ctx)
		stopWatcher := task.Start(modeCtx, func(ctx context.Context) {
			if s.guest.Await(ctx, func(now *state.State) bool {
				return replicationMode(now.MirroredLevel()) != replicationMode(level) || s.reconfig.pending.Load() != nil
			}) == nil {
				cancelMode()
			}
		})
		if level == vm.ProtectNone {
			s.storePromotion()
			s.runUnprotected(modeCtx, m)
		} else {
			s.runProtected(modeCtx, m)
		}
		stopErr := ctx.Err()
		if stopErr == nil {
			if s.guest.State().ReplicationPhase() == state.Synced { // a migration must not rely on mirrors that are being stopped
				s.guest.SetReplicationPhaseOutdated("its protection is being changed")
			}
			s.reportPendingReconfig()
			stopErr = s.stopMirror(ctx)
		}
		s.CloseProtector()
		stopWatcher()
		cancelMode()
		s.applyPendingReconfig(ctx, stopErr)
	}
}

// replicationMode maps protection levels that differ only in output buffering to the same value.
func replicationMode(level string) string {
	if level == vm.ProtectFT {
		return vm.ProtectResume
	}
	return level
}

// resumeGracePeriod is how long replication waits after a guest has resumed on this node. Copying
// the guest's memory at once would take CPU time from the guest while its clients are waiting.
const resumeGracePeriod = 300 * time.Millisecond

func waitAfterResume(ctx context.Context, m *state.Machine) {
	if m != nil && m.ResumedConnections != nil && !m.StartedByPreviousAgent {
		wait.Sleep(ctx, resumeGracePeriod)
	}
}

func (s *Primary) level() string {
	now := s.guest.State()
	return now.MirroredLevel()
}

// runUnprotected marks the guest as unreplicated, resumes it if a previous agent left it paused,
// and blocks until ctx is canceled.
func (s *Primary) runUnprotected(ctx context.Context, m *state.Machine) {
	s.guest.MarkUnreplicated()
	if len(s.guest.State().LocalState().Sizes) > 0 && ctx.Err() == nil { // stored disk sizes would tell the next agent that QEMU has disk mirrors
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Sizes = nil }); err != nil {
			s.guest.Log.Warn("cannot record that the guest has no disk mirrors", "error", err)
		}
	}
	if m.StartedByPreviousAgent {
		if err := m.ResumeIfLeftPausedByAgent(ctx); err != nil {
			s.guest.Log.Warn("cannot resume the guest that this agent adopted", "error", err)
		}
	}
	<-ctx.Done()
}

// CloseProtector closes the guest's checkpoint.Protector, if there is one. QEMU's disk mirrors
// write to the protector, so call CloseProtector only when QEMU has exited, is being left to the
// next agent, or has no mirrors any more.
func (s *Primary) CloseProtector() {
	protector := s.guest.State().Protector()
	if protector == nil {
		return
	}
	s.guest.SetProtector(nil)
	s.onReplicaRepaired(nil)
	s.quiesced = protector.HasSwitchedOver()
	if err := protector.Close(); err != nil {
		s.guest.Log.Warn("cannot stop the protection cleanly", "error", err)
	}
}

// runProtected replicates the guest until ctx is canceled, reconnecting with backoff.
func (s *Primary) runProtected(ctx context.Context, m *state.Machine) {
	defer s.clearAlarms(alarmProtection, alarmResync, alarmCheckpoint)
	defer s.setFailing("")
	s.Capturer.pauseMu.Lock() // wait for any snapshot: snapshots and checkpoints number their pauses from one counter
	protector, err := s.ensureProtector(ctx, m)
	s.Capturer.pauseMu.Unlock()
	if err != nil {
		if ctx.Err() == nil {
			s.host.Alarms.RaiseOrClear(alarmProtection, s.guest.Name(), true, fmt.Sprintf("%s cannot be protected: %v", s.guest.Name(), err))
			s.setFailing(events.JoinLines(err.Error()))
			<-ctx.Done()
		}
		return
	}
	s.host.Alarms.RaiseOrClear(alarmProtection, s.guest.Name(), false, "")
	if spec := s.guest.Spec(); len(s.disks) == 0 && spec.HasSharedDisks() && !protector.HasCheckpoints() {
		s.keepPeerPrepared(ctx, m)
		return
	}
	defer task.Start(ctx, func(ctx context.Context) { s.watchCheckpoints(ctx, protector) })()
	retry, mirrored, streak := minRetryDelay, s.adoptMirror(ctx, m, protector), failureStreak{}
	for s.awaitHealthyDisks(ctx) == nil && ctx.Err() == nil {
		began, unreachable := time.Now(), !s.host.Peers.IsReachable(s.ReplicaNode())
		if !mirrored {
			err = s.startMirror(ctx, m, protector)
			mirrored = err == nil
		}
		if mirrored {
			s.Output.onReplicaOutdated(m.Epoch) // do not hold output during the resync and the first checkpoint, which may take long
			err = s.replicateOnce(ctx, m, protector)
			s.Output.onDisconnected()
		}
		// After a switchover or an exit of QEMU, the disks no longer change, so the replica is
		// still in sync. Wait here instead of marking it outdated, which would keep the peer from
		// taking the guest.
		if errors.Is(err, checkpoint.ErrSwitchedOver) || m.IsCausedByQEMUExit(ctx, err) {
			<-ctx.Done()
		}
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, errBetterPath) {
			s.leavePath(ctx, m)
			continue
		}
		if time.Since(began) > maxRetryDelay {
			retry = minRetryDelay
		}
		streak = s.countFailure(streak, err, unreachable, time.Now())
		// A disk mirror that failed may have missed writes. Start a new mirror in that case, so
		// that the resync compares the blocks that they touched.
		mirrored = mirrored && !errors.Is(err, vm.ErrMirrorJobFailed)
		if err := s.markOutdated(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
		s.Output.onReplicaOutdated(m.Epoch)
		s.onReplicationLost(err)
		reconnected := s.waitBeforeRetry(ctx, retry, unreachable)
		if retry = min(2*retry, maxRetryDelay); reconnected {
			retry = minRetryDelay
		}
	}
}

// markOutdated durably marks the peer's replica as outdated. It first waits while the guest's own
// disks are in trouble, unless the replica is outdated already.
func (s *Primary) markOutdated(ctx context.Context) error {
	if !s.guest.State().IsReplicaOutdatedConfirmed() {
		if err := s.awaitHealthyDisks(ctx); err != nil {
			return fmt.Errorf("keep the replica in sync while a disk of the guest has failed or hangs: %w", err)
		}
	}
	return s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core)
}

func (s *Primary) onReplicationLost(err error) {
	partner := s.guest.DescribePartner()
	reason := "the connection to " + partner + " was lost"
	if err != nil {
		reason = events.JoinLines(err.Error())
	}
	before := s.setStopReason(reason)
	s.guest.SetReplicationPhaseOutdated(reason)
	if withoutNumbers(before) != withoutNumbers(reason) {
		s.host.Journal.Record(events.Warning, "replication-lost", s.guest.Name(), "replication to "+partner+" has stopped: "+reason)
	}
}

// setStopReason records why replication stopped and returns the previous reason.
func (s *Primary) setStopReason(reason string) (before string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before, s.stopReason = s.stopReason, reason
	return before
}

// lastStopReason returns why replication last stopped, or "" if the replica has been in sync since.
func (s *Primary) lastStopReason() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stopReason
}

// beginAttempt sets the replication phase for a new attempt to connect and resync. If the peer is
// reachable, it also clears the previous attempt's error from the status. Any other reason for the
// outdated replica, such as a disk resize, stays in the status.
func (s *Primary) beginAttempt(phase state.ReplicationPhase) {
	stopReason, reachable := s.lastStopReason(), phase == state.Resync || s.host.Peers.IsReachable(s.ReplicaNode())
	s.guest.BeginReplicationAttempt(phase, reachable, stopReason)
}

// waitBeforeRetry waits for delay. It returns true early if an unreachable peer becomes reachable.
func (s *Primary) waitBeforeRetry(ctx context.Context, delay time.Duration, unreachable bool) (reconnected bool) {
	ctx, cancel := context.WithTimeout(ctx, delay)
	defer cancel()
	for ctx.Err() == nil {
		reachable := s.host.Peers.IsReachable(s.ReplicaNode())
		if reachable && unreachable {
			return true
		}
		unreachable = !reachable
		wait.Sleep(ctx, minRetryDelay)
	}
	return false
}

// withoutNumbers strips the digits from text, so that failures with the same cause compare equal.
func withoutNumbers(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsDigit(r) {
			return -1
		}
		return r
	}, text)
}

// replicateOnce connects to the peer and replicates until the connection is lost.
func (s *Primary) replicateOnce(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	s.beginAttempt(state.Connecting)
	if err := syncRecords(ctx, s); err != nil {
		return err
	}
	// Send the boot files (kernel, initrd and CD images) in parallel with the disk resync. The
	// replica must not get in sync without them, so the checkpoint stream waits for them. If the
	// guest has no checkpoints, the disk stream waits instead.
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	s.endLink.Store(&fail)
	bootFilesSent := make(chan struct{})
	defer task.Start(ctx, func(ctx context.Context) {
		defer close(bootFilesSent)
		if err := s.sendCurrentBootFiles(ctx); err != nil {
			fail(err)
		}
	})()
	var remote atomic.Pointer[net.Addr]
	defer task.Start(ctx, func(ctx context.Context) { s.watchForBetterPath(ctx, &remote, fail) })()
	defer task.Start(ctx, func(ctx context.Context) { s.abortResyncOnDiskFailure(ctx, fail) })()
	dial := func(purpose string) checkpoint.DialFunc {
		return func(ctx context.Context) (checkpoint.Stream, mirror.ReplicaInfo, error) {
			if purpose == records.PurposeCheckpoint || !p.HasCheckpoints() {
				<-bootFilesSent
			}
			if err := context.Cause(ctx); err != nil {
				return nil, mirror.ReplicaInfo{}, err
			}
			conn, info, err := s.openReplication(ctx, m, purpose)
			if err != nil {
				return nil, info, err
			}
			remote.CompareAndSwap(nil, new(conn.RemoteAddr()))
			return conn, info, nil
		}
	}
	s.beginAttempt(state.Resync)
	var roundsErr error
	stopRounds := task.Start(ctx, func(ctx context.Context) {
		if roundsErr = s.serveMigrations(ctx, m, p, dial(records.PurposeCheckpoint)); roundsErr != nil {
			fail(roundsErr)
		}
	})
	err := p.ReplicateOverLink(ctx, dial(records.PurposeDisks), dial(records.PurposeCheckpoint), s.interval)
	if stopRounds(); errors.Is(roundsErr, checkpoint.ErrSwitchedOver) || errors.Is(roundsErr, vm.ErrMirrorJobFailed) {
		return roundsErr
	}
	if errors.Is(context.Cause(ctx), errBetterPath) && !errors.Is(err, checkpoint.ErrSwitchedOver) && !errors.Is(err, vm.ErrMirrorJobFailed) {
		return errBetterPath
	}
	return err
}

// openReplication opens one stream to the peer's replica.
func (s *Primary) openReplication(ctx context.Context, m *state.Machine, purpose string) (*wire.Conn, mirror.ReplicaInfo, error) {
	conn, err := s.dial(ctx, purpose, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	now := s.guest.State()
	answer, err := openStream(ctx, conn, records.OpenReplicaRequest{Seat: now.Seat(), Epoch: m.Epoch, Disks: s.disks, From: now.LocalState().From, Spec: now.Record().Revision(), Pools: s.replicaPools()})
	if err != nil {
		return nil, mirror.ReplicaInfo{}, err
	}
	return conn, mirrorPeerFrom(answer), nil
}

func mirrorPeerFrom(answer records.OpenReplicaResponse) mirror.ReplicaInfo {
	return mirror.ReplicaInfo{Replica: answer.Replica, SupportsHold: answer.RetainsOldData, SupportsHoles: answer.Holes, SupportsFlush: answer.Flushes, Ledger: answer.Ledger}
}

func (s *Primary) interval() time.Duration { return s.guest.Spec().Protection.CheckpointInterval() }

// MigrationThrottler controls how fast a guest's disks and memory are copied to the peer.
type MigrationThrottler struct{ guest *state.Guest }

func (p MigrationThrottler) current() checkpoint.MigrationThrottle {
	if pace := p.guest.State().MigrationThrottle(); pace != nil {
		return *pace
	}
	return checkpoint.MigrationThrottle{}
}

// UpdateThrottle modifies the throttling of the guest's migration. It does nothing if no migration
// is running.
func (p MigrationThrottler) UpdateThrottle(change func(*checkpoint.MigrationThrottle)) {
	p.guest.UpdateMigrationThrottle(change)
}

// diskRate returns the lower of the guest's resync rate and its migration bandwidth, or 0 for no
// limit.
func (p MigrationThrottler) diskRate() int64 {
	return lowerLimit(int64(p.guest.Spec().Protection.ResyncRate), p.current().Rate)
}

// lowerLimit returns the lower of two limits, of which 0 means none.
func lowerLimit(a, b int64) int64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// ServeAdoptedQEMUDiskMirrors starts serving the disk mirrors that a previous agent set up in an
// adopted QEMU. Call it before the first QMP command, because QEMU may hang until its mirrors are
// served.
func (s *Primary) ServeAdoptedQEMUDiskMirrors(m *state.Machine) error {
	if err := s.guest.Ledger().AdoptRunningQEMU(); err != nil {
		return err
	}
	now := s.guest.State()
	if m.PostCopy != nil || len(now.LocalState().Sizes) != len(now.Record().Spec.LocalDisks()) {
		return nil
	}
	if now.Record().Spec.Protection.Level == vm.ProtectNone && len(now.LocalState().Sizes) == 0 { // disk sizes stay stored until the mirrors are stopped, so there are no mirrors
		return nil
	}
	s.disks = now.LocalState().Sizes
	protector, err := s.newProtector(m)
	if err == nil {
		s.guest.SetProtector(protector)
	}
	return err
}

// ensureProtector returns the checkpoint.Protector that replicates the running guest, and creates
// it if necessary. It may already exist if QEMU was adopted from a previous agent.
func (s *Primary) ensureProtector(ctx context.Context, m *state.Machine) (*checkpoint.Protector, error) {
	if p := s.guest.State().Protector(); p != nil {
		return p, nil
	}
	sizes, err := queryDiskSizes(ctx, m)
	if err != nil {
		return nil, err
	}
	sizes = s.localSizes(sizes)
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Sizes = sizes }); err != nil {
		return nil, err
	}
	s.disks = sizes
	protector, err := s.newProtector(m)
	if err == nil {
		s.guest.SetProtector(protector)
	}
	return protector, err
}

// isOutdatedIn reports whether the peer's replica is durably marked outdated in the given epoch.
func (s *Primary) isOutdatedIn(epoch uint64) bool {
	now := s.guest.State()
	return now.IsReplicaOutdatedConfirmed() && now.Epoch() == epoch
}

// newProtector creates the checkpoint.Protector that replicates the running guest. The protector
// immediately listens for QEMU's disk mirror connections.
func (s *Primary) newProtector(m *state.Machine) (*checkpoint.Protector, error) {
	now := s.guest.State()
	level := now.Record().Spec.Protection.Level
	if mirrored := now.MirroredLevel(); mirrored != vm.ProtectNone {
		level = mirrored
	}
	s.mode = replicationMode(level)
	return checkpoint.NewProtector(s.protectorConfig(m, level))
}

func (s *Primary) protectorConfig(m *state.Machine, level string) checkpoint.ProtectorConfig {
	spec, layout, pid := s.guest.Spec(), s.guest.Layout, m.Guard().QEMUPID()
	target, export := run.DiskMirrorSocket(layout), run.NBDExportSocket(layout)
	config := checkpoint.ProtectorConfig{
		UUID: s.guest.ID, Epoch: m.Epoch, SpecHash: records.HardwareHash(spec), SequenceCounterPath: filepath.Join(layout.State, "sequence"),
		ResyncBitmapFile: mirror.ResyncBitmapFileOptions{Path: run.DiskDirtyBitmapPath(layout), QEMUInstanceID: fmt.Sprintf("%s %d", vm.HostBootID(), pid), ReuseExistingFile: m.StartedByPreviousAgent},
		ResyncRate:       s.Pacer.diskRate,
		Mirror:           m.DiskMirror(target, export), MirrorTargetSocket: target, NBDSocket: export, Machine: m,
		SpareMemory: func() int64 { return s.host.Guests.SpareBytesForRAMCopy(s.guest) },
		Outdated:    s.isOutdatedIn(m.Epoch), IsOutdated: func() bool { return s.isOutdatedIn(m.Epoch) }, MarkReplicaOutdated: s.markOutdated, MarkReplicaInSync: s.onSynced,
		BandwidthArbiter: s.host.bandwidth, MigrationThrottle: s.Pacer.current, PauseSerializer: s.host.pauses, Log: s.guest.Log,
		DiskFiles: s.diskFiles, Discarder: m.ImageDiscarder(), MayDeferFlush: s.mayDeferFlush,
		IsPausedForCheckpoints: func() bool { return s.guest.Spec().Protection.ResumesOnFailover() },
		ActivityLog: &checkpoint.ActivityLogConfig{
			Ledger: s.guest.Ledger(), WriteTracker: s.diskTracking(m),
			ConnectToGuard: func(ctx context.Context) (io.Closer, error) {
				return guard.ConnectActivityLogInvalidator(ctx, layout.ActivityLogInvalidatorSocket())
			},
			MaxHotExtentBytes: func() int64 { return s.guest.Spec().Protection.ActivityLogHotSetBytes() },
		},
	}
	for _, d := range s.disks {
		config.Disks = append(config.Disks, checkpoint.MirroredDisk{Name: d.Name, Size: d.Size})
	}
	if (vm.Protection{Level: level}).ResumesOnFailover() {
		config.RAMPath, config.RAMSize = layout.RAMPath(), int64(spec.MemoryFileSize())
		config.Output, config.OutputBufferingBudget = s.Output, s.Output.budget
		config.MarkReplicaBootable = s.markBootable
		config.IsMigrationRound = func() bool { return !s.guest.State().Record().OwnProtection().ResumesOnFailover() }
		config.ClockLag = m.GuestClockLostTime
		config.Connections = func() []byte { return m.Connections.Load().EncodedConnections() } // m.Connections is set before the first checkpoint
		config.DirtyPageLog, config.SyncVideoRAM = s.dirtyLog(m), s.screenRefresher(m)
	}
	return config
}

// onSynced is called when a resync has completed. It marks the replica as in sync.
func (s *Primary) onSynced(ctx context.Context) error {
	if !s.WithholdsFailover(s.guest.State().Record()) {
		if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
			return err
		}
	}
	s.setStopReason("")
	s.guest.MarkReplicaSynced()
	name := s.guest.Name()
	s.host.Alarms.RaiseOrClear(alarmResync, name, false, "")
	protector := s.guest.State().Protector()
	s.onReplicaRepaired(protector)
	text := fmt.Sprintf("the replica of %s is complete", name)
	if protector != nil {
		text += ": " + resyncText(protector.MirrorState())
		if protector.MirrorState().Full {
			s.markLedgerVerified()
		}
	}
	s.host.Journal.Record(events.Info, "replica-synced", name, text)
	return nil
}

// markBootable enables a failover to a new replica whose disks are in sync, while the guest's memory is still being copied.
func (s *Primary) markBootable(ctx context.Context) (marked bool, _ error) {
	now := s.guest.State()
	if !mayBootBeforeCheckpoint(now) || s.WithholdsFailover(now.Record()) {
		return false, nil
	}
	if now.ResyncFailure() != "" { // a link that keeps failing would clear and raise the alarms each time
		return false, nil
	}
	if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
		return false, err
	}
	until := "its memory is copied too"
	if now.Record().BorrowsCheckpoints() {
		until = "the switchover"
	}
	s.host.Journal.Record(events.Info, "replica-bootable", s.guest.Name(),
		fmt.Sprintf("the disks of %s are in sync on node %s; until %s, a failover boots the guest", s.guest.Name(), s.ReplicaNode(), until))
	return true, nil
}

// InvalidateCheckpoints tells the peer that the guest was stopped on purpose, so that a failover
// does not resume it from a checkpoint.
func (s *Primary) InvalidateCheckpoints(ctx context.Context, reason string) {
	p := s.guest.State().Protector()
	if p == nil {
		return
	}
	if err := p.InvalidateCheckpoints(ctx, reason); err != nil {
		s.guest.Log.Info("cannot invalidate the checkpoints; they are not used, because the guest must stay stopped", "error", err)
	}
}
