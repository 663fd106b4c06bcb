package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/migrate"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/vm/postcopy"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// switchoverTimeout limits a switchover.
const switchoverTimeout = time.Minute

// transferReserve is the time that a switchover needs after the guest's shutdown, even if the guest must be killed.
const transferReserve = 15 * time.Second

// SwitchOver transfers a running guest to the partner. A guest with checkpoints is migrated live. Any
// other guest is shut down cleanly and booted on the partner.
func (g *Guest) SwitchOver(ctx context.Context) error {
	return g.SwitchOverWithProgress(ctx, func(migrate.Phase) {})
}

// SwitchOverWithProgress is like SwitchOver. For a live switchover it calls onPhase twice: when the
// ownership transfer begins, and when the partner has become the owner. By the first call, the guest
// is paused and its final checkpoint has been taken.
func (g *Guest) SwitchOverWithProgress(ctx context.Context, onPhase func(migrate.Phase)) error {
	g.steps.lock()
	defer g.steps.unlock()
	timeout := switchoverTimeout
	if g.RebootsOnSwitchover() {
		timeout += g.Spec().StopTimeout()
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	st := g.State()
	m, protection := st.Machine(), st.Record().Spec.Protection
	switch {
	case protection.Level == specs.ProtectNone:
		return errors.New("it is not protected, so no other node has a copy of it")
	case m == nil:
		return errors.New("it does not run")
	case g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()) != nil: // uses the partner's last reported state, which a node drain refreshes beforehand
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
	text := fmt.Sprintf("%s switched over to %s in %d ms", g.Name(), g.OwnerName(), time.Since(began).Milliseconds())
	g.host.Journal.Record(events.Info, "guest-handed-over", g.Name(), text)
	return nil
}

// TransferOwnership makes the partner the owner of a guest that has not run since the checkpoint
// pausedAt. The partner must already have all of the guest's data. onTransferred is called as soon as
// the partner is the owner, before the local disks are flushed, which may be slow.
func (g *Guest) TransferOwnership(ctx context.Context, pausedAt records.SwitchoverPoint, onTransferred func()) error {
	isMigrated := pausedAt.Sequence != 0 && g.State().Record().BorrowsCheckpoints() // the replica may be marked outdated; see Primary.WithholdsFailover
	err := g.requestSwitchover(ctx, isMigrated)
	if err == nil {
		onTransferred()
		g.Primary.RecordSwitchover(pausedAt)
	}
	return err
}

// requestSwitchover is the commit point of every planned move. The partner's drain may have ended during the copy or the shutdown before it.
func (g *Guest) requestSwitchover(ctx context.Context, isMigrated bool) error {
	if err := g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()); err != nil {
		return err
	}
	keepsCopy := g.keepsCopy()
	return g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.Switchover{ID: id, Guest: guest, StateFullyMigrated: isMigrated, KeepsCopy: keepsCopy}
	})
}

// keepsCopy reports whether this node could take the guest back after a switchover. Shared disks are opened only while
// the partner cannot take over.
func (g *Guest) keepsCopy() bool {
	now := g.State()
	return !now.Record().Spec.HasSharedDisks() && now.LocalState().DiskFailure == ""
}

// withMemoryKept calls transfer, which ends the paused guest's QEMU, and retains its memory unless that fails.
func (g *Guest) withMemoryKept(transfer func() error) error {
	if p := g.State().Protector(); p != nil && g.keepsCopy() {
		g.Secondary.KeepMemory(p.FinalState())
	}
	err := transfer()
	if err != nil {
		g.Secondary.DropMemory()
	}
	return err
}

// TransferStoppedGuest makes the partner the owner of a stopped guest. It fails if the guest has been
// started or edited since its last resync. A guest with a damaged image fails over to its replica.
func (g *Guest) TransferStoppedGuest(ctx context.Context) error {
	// Flush the disks before taking the step lock, so that the second flush, in RecordSwitchover, holds
	// the lock only briefly. The second flush detects any error.
	_ = g.Primary.FsyncDisks()
	g.steps.lock()
	defer g.steps.unlock()
	st := g.State()
	if st.IsRunning() || st.MayBeStarting() || st.ShouldRun() {
		return errors.New("it is being started")
	}
	if damage, err := g.ImageDamage(ctx); err != nil {
		return err
	} else if damage != "" {
		return g.failOverForDisk(ctx, damage, false)
	}
	if edited, err := g.Primary.HasEditedImages(ctx); edited || err != nil {
		return cmp.Or(err, errors.New("an image was modified outside of vmctl, and the replica lacks that change"))
	}
	// The guest is stopped, so its disks are final. Record the switchover before the ownership
	// transfer, because this host may fail as soon as the partner owns the guest.
	g.Primary.RecordSwitchover(records.SwitchoverPoint{Epoch: st.LocalState().Epoch})
	err := g.requestSwitchover(ctx, false)
	if err != nil && g.IsOwner() {
		return errors.Join(err, g.Primary.ClearSwitchoverRecord())
	}
	return err
}

func (g *Guest) switchOverLive(ctx context.Context, m *state.Machine, onPhase func(migrate.Phase)) error {
	g.Primary.PrepareStandbyForSwitchover(ctx)
	protector := g.State().Protector()
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	transfer := func(ctx context.Context, sequence uint64) error {
		onPhase(migrate.Commitment)
		point := records.SwitchoverPoint{Epoch: m.Epoch, Sequence: sequence}
		return g.withMemoryKept(func() error {
			return g.TransferOwnership(ctx, point, func() {
				g.Secondary.Shared.MarkHandedOver(point)
				onPhase(migrate.Activation)
			})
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
// so the partner boots the guest. A start delay prevents a restart on this node in the meantime.
func (g *Guest) switchOverCold(ctx context.Context, m *state.Machine) error {
	timeout := g.StopTimeoutWithin(ctx, transferReserve)
	g.BeginPlannedStop(timeout + switchoverTimeout)
	ended, err := g.ShutDown(ctx, m, timeout)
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
	g.EndPlannedStop(err != nil || !g.IsOwner()) // the guest may restart here after a failure, or when it comes back
	return err
}

// SwitchOverPostCopy transfers a running guest to the partner, which runs it before its memory has
// arrived. The partner already has the disks, so the guest boots from them if its memory is lost in
// transit. onPhase is called when the guest is paused, when the ownership transfer begins, and when
// the partner has become the owner.
func (g *Guest) SwitchOverPostCopy(ctx context.Context, onPhase func(migrate.Phase)) error {
	g.steps.lock()
	defer g.steps.unlock()
	ctx, cancel := context.WithTimeout(ctx, switchoverTimeout)
	defer cancel()
	st := g.State()
	m := st.Machine()
	switch {
	case m == nil:
		return errors.New("it does not run")
	case g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()) != nil:
		return g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode())
	case st.ReplicationPhase() != state.Synced:
		return errors.New("its replica is not complete")
	}
	err := g.Primary.SwitchOverPostCopy(ctx, m, replication.PostCopyHooks{
		Paused: func() { onPhase(migrate.StopAndCopy) },
		TransferOwnership: func(ctx context.Context) error {
			onPhase(migrate.Commitment)
			if len(g.Spec().LocalDisks()) == 0 { // no link would tell this node that the guest has continued
				return g.requestSwitchover(ctx, false)
			}
			return g.withMemoryKept(func() error { return g.requestSwitchover(ctx, false) })
		},
		OnOwnershipTransferred: func() {
			g.Secondary.Shared.MarkHandedOver(records.SwitchoverPoint{Epoch: m.Epoch})
			onPhase(migrate.Activation)
		},
	})
	if err != nil {
		return err
	}
	g.Primary.RecordSwitchover(records.SwitchoverPoint{Epoch: m.Epoch})
	return g.waitForStop(ctx)
}

// awaitMemory waits for post-copy to finish, and records that all guest memory has arrived. If pages were lost, it kills the guest.
func (g *Guest) awaitMemory(ctx context.Context, m *state.Machine) {
	if m.PostCopy == nil {
		if g.State().LocalState().PostCopy != nil {
			g.recordMemoryArrived(ctx)
		}
		return
	}
	select {
	case <-m.PostCopy.Done():
	case <-ctx.Done():
		return
	}
	if err := m.PostCopy.Err(); err != nil {
		// The transfer also fails when QEMU exits, and that error arrives before the exit is seen.
		if !errors.Is(err, context.Canceled) && g.survivesGracePeriod(ctx, m) {
			m.PostCopyErr = err
			m.KillNow()
		}
		return
	}
	if err := m.ClosePostcopyStream(ctx); err != nil {
		g.Log.Info("cannot close QEMU's post-copy connection", "reason", err)
	}
	received, _ := m.PostCopy.Progress()
	g.host.Journal.Record(events.Info, "memory-arrived", g.Name(), fmt.Sprintf("all of the memory of %s is here now, %d MiB", g.Name(), received>>20))
	g.recordMemoryArrived(ctx) // do this last, because it marks the migration as complete
}

// exitGracePeriod is how long QEMU's exit may lag behind the closing of its connections.
const exitGracePeriod = 2 * time.Second

// survivesGracePeriod reports whether QEMU is still running exitGracePeriod after its memory
// transfer failed.
func (g *Guest) survivesGracePeriod(ctx context.Context, m *state.Machine) bool {
	select {
	case <-m.Done():
	case <-ctx.Done():
	case <-time.After(exitGracePeriod):
		return true
	}
	return false
}

func (g *Guest) recordMemoryArrived(ctx context.Context) {
	if err := g.Secondary.PostCopyEndpoint().FinishIncomingMigration(ctx); err != nil {
		g.Log.Warn("cannot record that post-copy has finished", "error", err)
	}
	g.Primary.OnMemoryArrived()
}

// resumePostCopy continues the post-copy migration of a guest adopted from a previous agent. Call
// it before the first QMP command, because QEMU may be blocked on a missing page. complete is true
// if QEMU accepts no more pages; the caller must then call verifyMemoryComplete.
func (g *Guest) resumePostCopy(ctx context.Context, m *state.Machine) (complete bool, err error) {
	m.PostCopy, err = g.Secondary.PostCopyEndpoint().ResumeMemoryPull(ctx, m.Guard().QEMUPID())
	if errors.Is(err, postcopy.ErrStreamEnded) { // the previous agent may not have recorded completion
		return true, nil
	}
	if err != nil && ctx.Err() == nil {
		m.KillNow()
		err = fmt.Errorf("cannot resume the post-copy transfer of the guest's memory: %w", err)
	}
	return false, err
}

// verifyMemoryComplete checks that a QEMU that accepts no more post-copy pages has all of the
// guest's memory. If not, it kills the guest and returns an error.
func verifyMemoryComplete(ctx context.Context, m *state.Machine) error {
	complete, err := m.IsPostcopyComplete(ctx)
	// QEMU may be placing the last pages.
	for until := time.Now().Add(exitGracePeriod); err == nil && !complete && time.Now().Before(until) && ctx.Err() == nil; {
		wait.Sleep(ctx, exitGracePeriod/20)
		complete, err = m.IsPostcopyComplete(ctx)
	}
	if err == nil && !complete {
		m.KillNow()
		err = errors.New("QEMU no longer accepts the rest of the guest's memory")
	}
	return err
}

// handleLostMemory reports whether the guest was killed because post-copy failed, and if so
// arranges for it to boot. The restart policy does not apply, because the guest itself has not
// failed.
func (g *Guest) handleLostMemory(m *state.Machine) bool {
	st := g.State()
	if m.PostCopyErr == nil || !st.IsOwner() || !st.ShouldRun() {
		return false
	}
	text := fmt.Sprintf("%s boots from its disks, because its memory was lost in its migration: %v", g.Name(), m.PostCopyErr)
	g.host.Journal.Record(events.Alarm, "memory-lost", g.Name(), text)
	g.host.Planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
	return true
}
