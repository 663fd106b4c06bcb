package replication

import (
	"context"
	"errors"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// The source of a switchover is in sync, so the destination holds the guest until its mirrors have started. The guest then
// continues, and only its writes wait for the link, which needs the source's QEMU to have exited.

// HoldArrival has Replicate continue a guest that Secondary.Promote has resumed with stopped CPUs. Nothing else may use m until
// AwaitEndOfHold has returned.
func (s *guestHolder) HoldArrival(ctx context.Context, m *state.Machine) {
	s.status.beginAttempt(state.Connecting)
	s.output.onCheckpointDropped()
	s.hold.beginHold(&guestHold{isArrival: true, unlock: func() {}, resume: func() {
		var err error
		if m.RunStateAfterHold == vm.StateRunning {
			err = m.ResumeCPUs(ctx)
		}
		if err == nil {
			err = s.storePausedForMirrors(false)
		}
		if err != nil && ctx.Err() == nil {
			s.guest.Log.Error("cannot continue the guest after its switchover", "error", err)
			m.KillNow() // the restart policy boots it
		} else if err := m.AnnounceSelf(ctx); err != nil {
			s.guest.Log.Info("cannot announce the guest's new location to the network", "error", err)
		}
	}})
	if s.guest.State().Record().OwnProtection().Level == specs.ProtectNone { // its migration ends here, and with it the source's right to take it back
		s.eligibility.abandonHold(ctx, errors.New("it is not protected"))
		s.hold.AwaitEndOfHold(ctx, m)
	}
}

// endArrival continues a guest that has just arrived, whose mirrors have started. It reports whether the next link must find
// the source's disks equal.
func (s *holdSlot) endArrival() bool {
	if h := s.active.Load(); h == nil || !h.isArrival {
		return false
	}
	s.releaseGuest()
	return true
}

// awaitArrival waits until a released guest has continued. That happens in the background, because QEMU first rewrites the
// flash of a UEFI guest, and that write waits until the link is up or the replica is outdated.
func (s *holdSlot) awaitArrival() {
	h := s.last.Load()
	if h != nil && h.isArrival {
		<-h.ended
	}
}

// OnDisksInSync lets a held guest continue before the first checkpoint.
func (s *holdSlot) OnDisksInSync() {
	s.releaseGuest()
	s.awaitArrival()
}

// storeResuming records that a guest is being resumed, and whether it then waits for its mirrors.
func storeResuming(p *records.LocalState, runState string, isHeld bool) {
	p.Resuming, p.PausedForMirrors = runState, isHeld
}

// staysHeld reports whether the guest that a takeover resumes must wait for HoldArrival.
func (s *Secondary) staysHeld() bool {
	failover := s.guest.State().PendingFailover()
	return failover != nil && failover.SourceInSync
}
