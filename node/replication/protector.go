package replication

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// Timeouts for starting new mirrors and for checking whether existing mirrors can be adopted.
const (
	mirrorStartTimeout = 20 * time.Second
	mirrorAdoptTimeout = 5 * time.Second
)

// mayDeferFlush reports whether the guest is promised only its last checkpoint, and the partner can resume one.
func (s *Primary) mayDeferFlush() bool {
	now := s.guest.State()
	return now.ReplicationPhase() == state.Synced && now.Record().OwnProtection().ResumesOnFailover() && now.QEMUCompatCheckResult().State == model.TrialLoads
}

// stopMirror stops the mirrors of a guest that keeps running. Unless the guest is held, it marks the replica outdated first.
func (s *Primary) stopMirror(ctx context.Context) error {
	protector := s.guest.State().Protector()
	if protector == nil {
		return nil
	}
	err := s.eligibility.outdateUnlessHeld(ctx)
	if err == nil {
		err = protector.StopDiskMirrors(ctx)
	}
	if err != nil && ctx.Err() == nil {
		s.host.Journal.Record(events.Alarm, "mirror-stays", s.guest.Name(), "cannot stop the disk mirrors: "+err.Error())
	}
	return err
}

// startMirror makes QEMU mirror the guest's disk writes to this agent, which forwards them to the
// partner. Unless the guest is held, its writes are briefly not mirrored, so the replica is marked outdated first.
func (s *Primary) startMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	if m.StartedByPreviousAgent && !s.holdSlot.IsHoldingGuest() {
		if err := m.ResumeIfLeftPausedByAgent(ctx); err != nil {
			return err
		}
	}
	if err := s.eligibility.outdateUnlessHeld(ctx); err != nil {
		return err
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, mirrorStartTimeout)
	defer cancel()
	return p.StartDiskMirrors(timeoutCtx)
}

// adoptMirror reuses the disk mirrors that a previous agent set up in QEMU, provided that they have missed no guest write.
// If it keeps the replica in sync, the guest's writes wait for the next link, which must find the disks equal. Otherwise it first
// marks the replica outdated.
func (s *Primary) adoptMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) (isAdopted, isInSync bool) {
	if !m.StartedByPreviousAgent || s.holdSlot.IsHoldingGuest() { // a hold has stopped the mirrors
		return false, false
	}
	err := m.ResumeIfLeftPausedByAgent(ctx)
	adopt := p.BeginAdoption
	if isInSync = err == nil && s.eligibility.mayAdoptInSync(ctx); err == nil && !isInSync {
		adopt, err = p.AdoptDiskMirrors, s.eligibility.markOutdated(ctx)
	}
	if err == nil {
		timeoutCtx, cancel := context.WithTimeout(ctx, mirrorAdoptTimeout)
		defer cancel()
		err = adopt(timeoutCtx)
	}
	if err != nil {
		s.guest.Log.Info("restarting the disk mirrors", "reason", err)
	}
	return err == nil, err == nil && isInSync && !isOutdatedIn(s.guest, m.Epoch)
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
	s.replicaVerifier.onReplicaRepaired(nil)
	s.exitRecorder.setQuiesced(protector.HasSwitchedOver())
	if err := protector.Close(); err != nil {
		s.guest.Log.Warn("cannot stop the protection cleanly", "error", err)
	}
}

// ServeAdoptedQEMUDiskMirrors starts serving the disk mirrors that a previous agent set up in an
// adopted QEMU. Call it before the first QMP command, because QEMU may hang until its mirrors are
// served.
func (s *Primary) ServeAdoptedQEMUDiskMirrors(m *state.Machine) error {
	if err := s.guest.Ledger().AdoptRunningQEMU(); err != nil {
		return err
	}
	now := s.guest.State()
	if len(now.LocalState().Sizes) != len(now.Record().Spec.LocalDisks()) {
		return nil
	}
	// Disk sizes stay stored until the mirrors are stopped, so there are no mirrors.
	if now.Record().Spec.Protection.Level == specs.ProtectNone && len(now.LocalState().Sizes) == 0 {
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
	sizes = localSizes(s.guest, sizes)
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

// newProtector creates the checkpoint.Protector that replicates the running guest. The protector
// immediately listens for QEMU's disk mirror connections.
func (s *Primary) newProtector(m *state.Machine) (*checkpoint.Protector, error) {
	now := s.guest.State()
	level := now.Record().Spec.Protection.Level
	if mirrored := now.MirroredLevel(); mirrored != specs.ProtectNone {
		level = mirrored
	}
	s.mode = replicationMode(level)
	return checkpoint.NewProtector(s.protectorConfig(m, level))
}

func sequenceCounterPath(g *state.Guest) string {
	return filepath.Join(g.Layout.State, "sequence")
}

func (s *Primary) protectorConfig(m *state.Machine, level string) checkpoint.ProtectorConfig {
	spec, layout, pid := s.guest.Spec(), s.guest.Layout, m.Guard().QEMUPID()
	target, export := run.DiskMirrorSocket(layout), run.NBDExportSocket(layout)
	config := checkpoint.ProtectorConfig{
		UUID: s.guest.ID, Epoch: m.Epoch, SpecHash: records.HardwareHash(spec), SequenceCounterPath: sequenceCounterPath(s.guest),
		ResyncBitmapFile: mirror.ResyncBitmapFileOptions{
			Path: run.DiskDirtyBitmapPath(layout), QEMUInstanceID: fmt.Sprintf("%s %d", vm.HostBootID(), pid), ReuseExistingFile: m.StartedByPreviousAgent,
		},
		ResyncRate: s.Pacer.diskRate,
		Mirror:     m.DiskMirror(target, export), MirrorTargetSocket: target, NBDSocket: export, Machine: m,
		SpareMemory:         func() int64 { return s.host.Guests.SpareBytesForRAMCopy(s.guest) },
		SpendMemory:         s.host.Guests.SpendSpareBytes,
		Outdated:            isOutdatedIn(s.guest, m.Epoch),
		IsOutdated:          func() bool { return isOutdatedIn(s.guest, m.Epoch) },
		MarkReplicaOutdated: s.eligibility.markOutdated, MarkReplicaInSync: s.onSynced,
		IsGuestHeld: s.holdSlot.IsHoldingGuest, OnDisksInSync: s.holdSlot.onDisksInSync,
		BandwidthArbiter: s.host.bandwidth, MigrationThrottle: s.Pacer.current, PauseSerializer: s.host.pauses, Log: s.guest.Log,
		DiskFiles: s.localImages.diskFiles, Discarder: m.ImageDiscarder(), MayDeferFlush: s.mayDeferFlush,
		IsPausedForCheckpoints: func() bool { return s.guest.Spec().Protection.ResumesOnFailover() },
		ActivityLog: &checkpoint.ActivityLogConfig{
			Ledger: s.guest.Ledger(), WriteTracker: diskTracking(s.guest, m),
			ConnectToGuard: func(ctx context.Context) (io.Closer, error) {
				return guard.ConnectActivityLogInvalidator(ctx, layout.ActivityLogInvalidatorSocket())
			},
			MaxHotExtentBytes: func() int64 { return s.guest.Spec().Protection.ActivityLogHotSetBytes() },
			MayGrow:           func() bool { return s.guest.Spec().Protection.HotSet == 0 },
		},
	}
	for _, d := range s.disks {
		config.Disks = append(config.Disks, checkpoint.MirroredDisk{Name: d.Name, Size: d.Size})
	}
	if (specs.Protection{Level: level}).ResumesOnFailover() {
		config.RAMPath, config.RAMSize = layout.RAMPath(), int64(spec.MemoryFileSize())
		config.Output, config.OutputBufferingBudget = s.Output, s.Output.budget
		config.FlushGate = s.Output
		config.MarkReplicaBootable = s.markBootable
		config.IsMigrationRound = func() bool { return !s.guest.State().Record().OwnProtection().ResumesOnFailover() }
		config.PeerSkipsRounds = func() bool { return s.host.Peers.Info(s.partnerClient.ReplicaNode()).KeepsWrites }
		config.ClockLag = m.GuestClockLostTime
		config.Connections = func() []byte { return m.Connections.Load().EncodedConnections() } // m.Connections is set before the first checkpoint
		config.DirtyPageLog, config.SyncVideoRAM = s.dirty.dirtyLog(m), s.dirty.videoRAMRefresher(m)
	}
	return config
}

// InvalidateCheckpoints tells the partner that the guest was stopped on purpose, so that a failover
// does not resume it from a checkpoint.
func (s *Primary) InvalidateCheckpoints(ctx context.Context, reason string) {
	p := s.guest.State().Protector()
	if p == nil {
		return
	}
	if err := p.InvalidateCheckpoints(ctx, reason); err != nil {
		s.guest.Log.Info("cannot invalidate the checkpoints yet; they are not used while the guest must stay stopped", "error", err)
	}
}
