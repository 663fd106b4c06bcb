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
const switchoverTimeout = time.Minute

// SwitchOver transfers a running guest to the peer. A guest with checkpoints is migrated live. Any
// other guest is shut down cleanly and booted on the peer.
func (g *Guest) SwitchOver(ctx context.Context) error {
	return g.SwitchOverWithProgress(ctx, func(migrate.Phase) {})
}

// SwitchOverWithProgress is like SwitchOver. For a live switchover it calls onPhase twice: when the
// ownership transfer begins, and when the peer has become the owner. By the first call, the guest
// is paused and its final checkpoint has been taken.
func (g *Guest) SwitchOverWithProgress(ctx context.Context, onPhase func(migrate.Phase)) error {
	g.BeginOperation()
	defer g.EndOperation()
	ctx, cancel := context.WithTimeout(ctx, switchoverTimeout)
	defer cancel()
	st := g.State()
	m, protection := st.Machine(), st.Record().Spec.Protection
	switch {
	case protection.Level == vm.ProtectNone:
		return errors.New("it is not protected, so no other node has a copy of it")
	case m == nil:
		return errors.New("it does not run")
	case g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()) != nil: // uses the peer's last reported state, which a node drain refreshes beforehand
		return g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode())
	case st.ReplicationPhase() != state.Synced:
		return errors.New("its replica is not complete")
	}
	began := time.Now()
	var err error
	if protection.ResumesOnFailover() {
		err = g.switchOverLive(ctx, m, onPhase)
	} else {
		err = g.switchOverCold(ctx, m)
	}
	if err != nil {
		return err
	}
	g.host.Journal.Record(events.Info, "guest-handed-over", g.Name(), fmt.Sprintf("%s switched over to %s in %d ms", g.Name(), g.OwnerName(), time.Since(began).Milliseconds()))
	return nil
}

// TransferOwnership makes the peer the owner of a guest that has not run since the checkpoint
// pausedAt. The peer must already have all of the guest's data. onTransferred is called as soon as
// the peer is the owner, before the local disks are flushed, which may be slow.
func (g *Guest) TransferOwnership(ctx context.Context, pausedAt records.SwitchoverPoint, onTransferred func()) error {
	isMigrated := pausedAt.Sequence != 0 && g.State().Record().BorrowsCheckpoints() // the replica may be marked outdated; see Primary.WithholdsFailover
	err := g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.Switchover{ID: id, Guest: guest, StateFullyMigrated: isMigrated}
	})
	if err == nil {
		onTransferred()
		g.Primary.RecordSwitchover(pausedAt)
	}
	return err
}

// TransferStoppedGuest makes the peer the owner of a stopped guest. It fails if the guest has been
// started in the meantime.
func (g *Guest) TransferStoppedGuest(ctx context.Context) error {
	// Flush the disks before taking the operation lock, so that the second flush, in RecordSwitchover, holds
	// the lock only briefly. The second flush detects any error.
	_ = g.Primary.FsyncDisks()
	g.BeginOperation()
	defer g.EndOperation()
	st := g.State()
	if st.IsRunning() || st.MayBeStarting() || st.ShouldRun() {
		return errors.New("it is being started")
	}
	// The guest is stopped, so its disks are final. Record the switchover before the ownership
	// transfer, because this host may fail as soon as the peer owns the guest.
	g.Primary.RecordSwitchover(records.SwitchoverPoint{Epoch: st.LocalState().Epoch})
	err := g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Switchover{ID: id, Guest: guest} })
	if err != nil && g.IsOwner() {
		return errors.Join(err, g.Primary.ClearSwitchoverRecord())
	}
	return err
}

func (g *Guest) switchOverLive(ctx context.Context, m *state.Machine, onPhase func(migrate.Phase)) error {
	protector := g.State().Protector()
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	transfer := func(ctx context.Context, sequence uint64) error {
		onPhase(migrate.Commitment)
		point := records.SwitchoverPoint{Epoch: m.Epoch, Sequence: sequence}
		return g.TransferOwnership(ctx, point, func() {
			g.Secondary.Shared.MarkHandedOver(point)
			onPhase(migrate.Activation)
		})
	}
	if err := g.setSwitchoverEpoch(m.Epoch); err != nil {
		return err
	}
	if err := protector.SwitchOver(ctx, transfer); err != nil {
		return errors.Join(err, g.setSwitchoverEpoch(0))
	}
	return g.waitForStop(ctx)
}

func (g *Guest) setSwitchoverEpoch(epoch uint64) error {
	return g.UpdateLocalState(func(p *records.LocalState) { p.SwitchoverEpoch = epoch })
}

func (g *Guest) waitForStop(ctx context.Context) error {
	return g.Await(ctx, func(s *state.State) bool { return !s.IsRunning() })
}

// switchOverCold shuts the guest down and then transfers it. The desired state remains "running",
// so the peer boots the guest. A start delay prevents a restart on this node in the meantime.
func (g *Guest) switchOverCold(ctx context.Context, m *state.Machine) error {
	g.BeginPlannedStop(switchoverTimeout)
	ended, err := m.Shutdown(ctx, switchoverTimeout/2)
	if err == nil && ended.WasForced() {
		g.host.Journal.Record(events.Warning, "guest-stopped-hard", g.Name(), g.Name()+" did not shut down for the switchover and was killed")
	}
	if err == nil {
		err = g.waitForStop(ctx)
	}
	if err == nil {
		g.Log.Info("the guest is stopped for the switchover", "ended", ended)
		err = g.TransferOwnership(ctx, records.SwitchoverPoint{Epoch: m.Epoch}, func() {})
	}
	g.EndPlannedStop(err != nil) // after a failure, let the guest restart here
	return err
}
