package replication

import (
	"context"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// Timeouts for starting new mirrors and for checking whether existing mirrors can be adopted.
const (
	mirrorStartTimeout = 20 * time.Second
	mirrorAdoptTimeout = 5 * time.Second
)

// mayDeferFlush reports whether the guest is promised only its last checkpoint, and the peer can resume one.
func (s *Primary) mayDeferFlush() bool {
	now := s.guest.State()
	return now.ReplicationPhase() == state.Synced && now.Record().OwnProtection().ResumesOnFailover() && now.QEMUCompatCheckResult().State == model.TrialLoads
}

// stopMirror marks the replica outdated and stops the mirrors of a guest that keeps running.
func (s *Primary) stopMirror(ctx context.Context) error {
	protector := s.guest.State().Protector()
	if protector == nil {
		return nil
	}
	err := s.markOutdated(ctx)
	if err == nil {
		err = protector.StopDiskMirrors(ctx)
	}
	if err != nil && ctx.Err() == nil {
		s.host.Journal.Record(events.Alarm, "mirror-stays", s.guest.Name(), "cannot stop the disk mirrors: "+err.Error())
	}
	return err
}

// startMirror makes QEMU mirror the guest's disk writes to this agent, which forwards them to the
// peer. The guest's writes are briefly not mirrored, so the replica is marked outdated first.
func (s *Primary) startMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	if m.StartedByPreviousAgent {
		if err := m.ResumeIfLeftPausedByAgent(ctx); err != nil {
			return err
		}
	}
	if err := s.markOutdated(ctx); err != nil {
		return err
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, mirrorStartTimeout)
	defer cancel()
	return p.StartDiskMirrors(timeoutCtx)
}

// adoptMirror reuses the disk mirrors that a previous agent set up in QEMU, provided that they have
// missed no guest write, and reports whether it did. It first marks the replica outdated, so that
// the guest's writes need not wait until the peer is connected again.
func (s *Primary) adoptMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) bool {
	if !m.StartedByPreviousAgent {
		return false
	}
	err := m.ResumeIfLeftPausedByAgent(ctx)
	if err == nil {
		err = s.markOutdated(ctx)
	}
	if err == nil {
		timeoutCtx, cancel := context.WithTimeout(ctx, mirrorAdoptTimeout)
		defer cancel()
		err = p.AdoptDiskMirrors(timeoutCtx)
	}
	if err != nil {
		s.guest.Log.Info("restarting the disk mirrors", "reason", err)
	}
	return err == nil
}
