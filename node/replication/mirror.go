package replication

import (
	"context"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
)

// Timeouts for starting new mirrors and for checking whether existing mirrors can be adopted.
const (
	mirrorBound = 20 * time.Second
	keepBound   = 5 * time.Second
)

// stopMirror marks the replica outdated and stops the mirrors of a guest that keeps running.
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

// startMirror connects QEMU's disks to the replicator, which is already listening. The guest's
// writes are briefly not mirrored, so the replica is marked outdated first.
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

// adoptMirror reuses the mirrors of a previous agent if all writes since then are known, and
// reports whether it succeeded. It marks the replica outdated, so that writes before the next
// connection are recorded as dirty instead of blocking.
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
