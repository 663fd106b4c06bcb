package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/migrate"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// switchoverTimeout limits a switchover.
const handBound = time.Minute

// SwitchOver transfers a running guest to the peer. A guest with checkpoints is migrated live. Any
// other guest is shut down cleanly and booted on the peer.
func (g *Guest) HandOver(ctx context.Context) error { return g.HandOverIn(ctx, func(migrate.Phase) {}) }

// SwitchOverWithProgress is like SwitchOver. For a live switchover it calls onPhase when the
// ownership transfer begins and when the peer has become the owner. At those points the protector's
// last checkpoint is the one at which the guest was paused.
func (g *Guest) HandOverIn(ctx context.Context, enter func(migrate.Phase)) error {
	g.Op.Lock()
	defer g.Op.Unlock()
	ctx, cancel := context.WithTimeout(ctx, handBound)
	defer cancel()
	now := g.Now()
	m, protection := now.Machine, now.Record.Spec.Protection
	switch {
	case protection.Level == vm.ProtectNone:
		return errors.New("it is not protected, so the peer has no copy of it")
	case m == nil:
		return errors.New("it does not run")
	case g.host.Refusal() != nil: // last known state; a drain queries the peer itself
		return g.host.Refusal()
	case now.Phase != state.Synced:
		return errors.New("its replica is not complete")
	}
	began := time.Now()
	var err error
	if protection.Resumes() {
		err = g.handOverLive(ctx, m, enter)
	} else {
		err = g.handOverStopped(ctx, m)
	}
	if err != nil {
		return err
	}
	g.host.Journal.Record(events.Info, "guest-handed-over", g.Name(), fmt.Sprintf("handed %s over to %s in %d ms", g.Name(), g.OwnerName(), time.Since(began).Milliseconds()))
	return nil
}

// TransferOwnership makes the peer the owner of a guest that has been paused or stopped since the
// given checkpoint. The peer must already have all of the guest's data. onTransferred is called as
// soon as the peer is the owner, before the potentially slow bookkeeping for the local disks.
func (g *Guest) Give(ctx context.Context, since records.Moment, given func()) error {
	err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Handover{ID: id, Guest: guest} })
	if err == nil {
		given()
		g.Protect.Left(since)
	}
	return err
}

// TransferStopped makes the peer the owner of a stopped guest. It fails if the guest has been
// started in the meantime.
func (g *Guest) GiveOff(ctx context.Context) error {
	// Flush before taking OpLock, so that user commands wait only for what remains to be flushed
	// below. Errors are detected there.
	_ = g.Protect.Flush()
	g.Op.Lock()
	defer g.Op.Unlock()
	now := g.Now()
	if now.Running() || now.Rising() || now.Wanted() {
		return errors.New("it is being started")
	}
	// Nothing writes to the disks. Record that they are released before the transfer, because this
	// host may fail as soon as the peer owns them.
	g.Protect.Left(records.Moment{Epoch: now.Place.Epoch})
	err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Handover{ID: id, Guest: guest} })
	if err != nil && g.IsMine() {
		return errors.Join(err, g.Protect.Stays())
	}
	return err
}

func (g *Guest) handOverLive(ctx context.Context, m *state.Machine, enter func(migrate.Phase)) error {
	protector := g.Now().Protector
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	give := func(ctx context.Context, sequence uint64) error {
		enter(migrate.Commitment)
		return g.Give(ctx, records.Moment{Epoch: m.Epoch, Sequence: sequence}, func() { enter(migrate.Activation) })
	}
	if err := g.setGiving(m.Epoch); err != nil {
		return err
	}
	if err := protector.HandOver(ctx, give); err != nil {
		return errors.Join(err, g.setGiving(0))
	}
	return g.awaitDown(ctx)
}

func (g *Guest) setGiving(epoch uint64) error {
	return g.WritePlace(func(p *records.Place) { p.Giving = epoch })
}

func (g *Guest) awaitDown(ctx context.Context) error {
	return g.Await(ctx, func(s *state.State) bool { return !s.Running() })
}

// switchOverCold shuts the guest down and then transfers it. The desired state remains "running",
// so the peer boots the guest. A start delay prevents a restart on this node in the meantime.
func (g *Guest) handOverStopped(ctx context.Context, m *state.Machine) error {
	g.Change(func(s *state.State) { s.Handing, s.Hold = true, time.Now().Add(handBound) })
	ended, err := m.Shutdown(ctx, handBound/2)
	if err == nil && ended.ByForce() {
		g.host.Journal.Record(events.Warning, "guest-stopped-hard", g.Name(), g.Name()+" did not shut down to be handed over and was ended by force")
	}
	if err == nil {
		err = g.awaitDown(ctx)
	}
	if err == nil {
		g.Log.Info("the guest is stopped for the handover", "ended", ended)
		err = g.Give(ctx, records.Moment{Epoch: m.Epoch}, func() {})
	}
	g.Change(func(s *state.State) {
		s.Handing = false
		if err != nil { // let the guest restart here
			s.Hold = time.Time{}
		}
	})
	return err
}
