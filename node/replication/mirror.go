package replication

import (
	"context"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
)

// Bounds of making the mirrors, and of finding out whether those that are there are
// good.
const (
	mirrorBound = 20 * time.Second
	keepBound   = 5 * time.Second
)

// stopMirror takes the mirrors down for a guest that runs on without them.
func (s *Side) stopMirror(ctx context.Context) error {
	protector := s.guest.Now().Protector
	if protector == nil {
		return nil
	}
	err := s.detach(ctx)
	if err == nil {
		err = protector.StopMirror(ctx)
	}
	if err != nil && ctx.Err() == nil {
		s.host.Journal.Record(events.Alarm, "mirror-stays", s.guest.Name(), "cannot stop the disk mirrors: "+err.Error())
	}
	return err
}

// startMirror joins QEMU's disks to the replicator, which listens already. For
// a moment no mirror carries the guest's writes: the replica is outdated first.
func (s *Side) startMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	if m.Adopted {
		if err := m.EndLeftPause(ctx); err != nil {
			return err
		}
	}
	if err := s.detach(ctx); err != nil {
		return err
	}
	bound, cancel := context.WithTimeout(ctx, mirrorBound)
	defer cancel()
	return p.StartMirror(bound)
}

// keepMirror goes on with the mirrors that an earlier agent made, if everything
// that was written since then is known. The replica is outdated: what comes before
// a link is recorded, not waited for.
func (s *Side) keepMirror(ctx context.Context, m *state.Machine, p *checkpoint.Protector) bool {
	if !m.Adopted {
		return false
	}
	err := m.EndLeftPause(ctx)
	if err == nil {
		err = s.detach(ctx)
	}
	if err == nil {
		bound, cancel := context.WithTimeout(ctx, keepBound)
		defer cancel()
		err = p.KeepMirror(bound)
	}
	if err != nil {
		s.guest.Log.Info("the disk mirrors start again", "reason", err)
	}
	return err == nil
}
