package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// Timeouts for starting new mirrors and for checking whether existing mirrors can be adopted.
const (
	mirrorStartTimeout = 20 * time.Second
	mirrorAdoptTimeout = 5 * time.Second
)

// protectorKeeper creates and closes the guest's checkpoint.Protector, and starts and stops QEMU's mirrors to it. Its fields
// need no lock, because Replicate changes them only while no link is up.
type protectorKeeper struct {
	guest *state.Guest
	host  *Service

	verifier interface {
		onReplicaRepaired(p *checkpoint.Protector)
	}
	exits interface {
		setQuiesced(isQuiesced bool)
	}
	hold interface {
		IsHoldingGuest() bool
	}
	eligibility interface {
		mayAdoptInSync(ctx context.Context) bool
		markOutdated(ctx context.Context) error
		outdateUnlessHeld(ctx context.Context) error
	}
	configurer interface {
		protectorConfig(m *state.Machine, level string, disks []records.DiskSize) checkpoint.ProtectorConfig
	}

	disks []records.DiskSize // virtual sizes of the disks
	mode  string             // protection level being replicated, with ft counted as resume
}

// mirroredDisks returns the disks of the latest protector.
func (s *protectorKeeper) mirroredDisks() []records.DiskSize { return s.disks }

// hasWrongMode reports whether the guest has a protector that does not suit a protection level.
func (s *protectorKeeper) hasWrongMode(level string) bool {
	return s.guest.State().Protector() != nil && (s.mode != replicationMode(level) || level == specs.ProtectNone)
}

// stopMirror stops the mirrors of a guest that keeps running. Unless the guest is held, it marks the replica outdated first.
func (s *protectorKeeper) stopMirror(ctx context.Context) error {
	protector := s.guest.State().Protector()
	if protector == nil {
		return nil
	}
	err := s.eligibility.outdateUnlessHeld(ctx)
	if err == nil {
		err = protector.StopDiskMirrors(ctx)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, state.ErrNotOwned) {
		s.host.Journal.Record(events.Alarm, "mirror-stays", s.guest.Name(), "cannot stop the disk mirrors: "+err.Error())
	}
	return err
}

// startMirror makes QEMU mirror the guest's disk writes to this agent, which forwards them to the
// partner. Unless the guest is held, its writes are briefly not mirrored, so the replica is marked outdated first.
func (s *protectorKeeper) startMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	if m.StartedByPreviousAgent && !s.hold.IsHoldingGuest() {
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
func (s *protectorKeeper) adoptMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) (isAdopted, isInSync bool) {
	if !m.StartedByPreviousAgent || s.hold.IsHoldingGuest() { // a hold has stopped the mirrors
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
func (s *protectorKeeper) CloseProtector() {
	protector := s.guest.State().Protector()
	if protector == nil {
		return
	}
	s.guest.SetProtector(nil)
	s.verifier.onReplicaRepaired(nil)
	s.exits.setQuiesced(protector.HasSwitchedOver())
	if err := protector.Close(); err != nil {
		s.guest.Log.Warn("cannot stop the protection cleanly", "error", err)
	}
}

// ServeAdoptedQEMUDiskMirrors starts serving the disk mirrors that a previous agent set up in an
// adopted QEMU. Call it before the first QMP command, because QEMU may hang until its mirrors are
// served.
func (s *protectorKeeper) ServeAdoptedQEMUDiskMirrors(m *state.Machine) error {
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
func (s *protectorKeeper) ensureProtector(ctx context.Context, m *state.Machine) (*checkpoint.Protector, error) {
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
func (s *protectorKeeper) newProtector(m *state.Machine) (*checkpoint.Protector, error) {
	now := s.guest.State()
	level := now.Record().Spec.Protection.Level
	if mirrored := now.MirroredLevel(); mirrored != specs.ProtectNone {
		level = mirrored
	}
	s.mode = replicationMode(level)
	return checkpoint.NewProtector(s.configurer.protectorConfig(m, level, s.disks))
}

// InvalidateCheckpoints tells the partner that the guest was stopped on purpose, so that a failover
// does not resume it from a checkpoint.
func (s *protectorKeeper) InvalidateCheckpoints(ctx context.Context, reason string) {
	p := s.guest.State().Protector()
	if p == nil {
		return
	}
	if err := p.InvalidateCheckpoints(ctx, reason); err != nil {
		s.guest.Log.Info("cannot invalidate the checkpoints yet; they are not used while the guest must stay stopped", "error", err)
	}
}
