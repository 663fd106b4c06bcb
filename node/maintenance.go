package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
)

// Maintenance implements api.MaintenanceManager. Turning maintenance on drains the node: its guests migrate to
// the peer and no new guests are admitted. Guests that cannot be migrated stay and are listed in
// the report.
func (n *Node) Maintenance(ctx context.Context, enable bool) (api.MaintenanceResult, error) {
	report := api.MaintenanceResult{Node: n.config.Name, On: enable, Moved: []string{}, Stay: []api.UnmigratedGuest{}, Stopped: []api.UnmigratedGuest{}}
	if err := n.setMaintenance(enable); err != nil {
		return api.MaintenanceResult{}, err
	}
	if !enable {
		n.journal.Record(events.Info, "maintenance-off", "", "maintenance is off: this node accepts guests again")
		n.notifyPeer(ctx)
		return report, nil
	}
	n.journal.Record(events.Warning, "maintenance-on", "", "maintenance is on: this node migrates its guests to the peer")
	// Checking the peer also tells it that this node is in maintenance. Do that before the drain,
	// so that the peer reports no failure if this node goes offline meanwhile.
	refusal := n.checkPeerAcceptsGuests(ctx)
	n.maintenanceMu.Lock()
	defer n.maintenanceMu.Unlock()
	defer n.drain.reset()
	drainCtx, end := n.maintenanceContext(ctx)
	defer end()
	for _, result := range n.evacuateAll(drainCtx, refusal) {
		g, err := result.guest, result.err
		switch {
		case g.State().Removed(): // the user removed the guest during the drain
		case err == nil:
			report.Moved = append(report.Moved, g.Name())
		case g.IsRunning() || g.ShouldRun():
			report.Stay = append(report.Stay, api.UnmigratedGuest{VM: g.Name(), Reason: err.Error()})
		default:
			report.Stopped = append(report.Stopped, api.UnmigratedGuest{VM: g.Name(), Reason: err.Error()})
		}
	}
	for _, g := range n.guests.List() {
		if g.Secondary.PostCopyEndpoint().IsServingMemory() {
			n.drain.addGuests(1)
			n.drain.update(api.Migration{VM: g.Name(), Phase: string(migrate.PostCopy), Phases: []api.MigrationPhase{}})
		}
	}
	n.guests.WaitForPostCopy(drainCtx) // finish post-copy: the host may be powered off next
	report.MovedStates = n.waitForMigratedGuests(ctx, report.Moved)
	for _, stay := range report.Stay {
		n.journal.Record(events.Warning, "guest-stays", stay.VM, fmt.Sprintf("%s stays on this node, although the node is in maintenance: %s", stay.VM, stay.Reason))
	}
	return report, nil
}

// setMaintenance persists the maintenance flag. While the flag is set no guest is admitted. A guest
// whose disks are still being created stays on this node, stopped.
func (n *Node) setMaintenance(on bool) error {
	defer n.commands.LockAdmission()()
	if n.self.InMaintenance() == on {
		return nil
	}
	return n.self.Update(func(r *cluster.LocalNodeRecord) { r.Maintenance = on })
}

// maintenanceContext returns a context that is canceled when maintenance is turned off or the node
// shuts down, so that long migrations are aborted.
func (n *Node) maintenanceContext(ctx context.Context) (drainCtx context.Context, end func()) {
	drainCtx, cancel := context.WithCancelCause(ctx)
	stop := task.Start(drainCtx, func(ctx context.Context) {
		task.Every(ctx, maintenancePollInterval, func() {
			if !n.self.InMaintenance() || n.isShuttingDown() {
				cancel(errors.New("maintenance was turned off"))
			}
		})
	})
	return drainCtx, func() { cancel(nil); stop() }
}

const maintenancePollInterval = 200 * time.Millisecond

// maxConcurrentCopies limits the concurrent migrations that must copy data during a drain. With
// two, one guest can be checked or switched over while the other is copied. More would only compete
// for network and disk bandwidth.
const maxConcurrentCopies = 2

// reprotectTimeout limits the wait for a guest's replica to be in sync again after a failed live
// migration.
const reprotectTimeout = 30 * time.Second

// drainResult is the outcome of a drain for one guest. err is nil if the guest was migrated.
type drainResult struct {
	guest *guest.Guest
	err   error
}

// evacuateAll moves this node's guests to the peer. Guests that are already fully replicated go
// first, one at a time. If the peer refuses guests, the caller passes the reason in refusal;
// evacuateAll then moves nothing and returns that error for each guest.
func (n *Node) evacuateAll(ctx context.Context, refusal error) (all []*drainResult) {
	for _, g := range n.guests.List() {
		if g.IsOwner() {
			all = append(all, &drainResult{g, refusal})
		}
	}
	if refusal != nil {
		return all
	}
	n.drain.addGuests(len(all))
	var copies []*drainResult
	for _, result := range all {
		if !n.isReplicated(result.guest) || service.RebootsOnSwitchover(result.guest) {
			copies = append(copies, result)
			continue
		}
		result.err = n.evacuateGuest(ctx, result.guest)
	}
	var wg sync.WaitGroup
	slots := make(chan struct{}, maxConcurrentCopies)
	for _, result := range copies {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			result.err = n.evacuateGuest(ctx, result.guest)
		})
	}
	wg.Wait()
	return all
}

// isReplicated reports whether the guest is protected and its replica's node can resume it
// immediately. It returns false for a running guest whose replica is still resyncing.
func (n *Node) isReplicated(g *guest.Guest) bool {
	now := g.State()
	return service.HasConfiguredProtection(g) && (!now.IsRunning() || now.ReplicationPhase() == state.Synced) && n.commands.CanSwitchOver(g)
}

// evacuateGuest moves a running or stopped guest to the peer. If the live migration of a guest with
// protection level restart fails, the guest is shut down and booted on the peer instead, unless the
// user has paused it.
func (n *Node) evacuateGuest(ctx context.Context, g *guest.Guest) error {
	n.drain.begin(g)
	defer n.drain.end(g)
	if err := cmp.Or(n.commands.CheckKeepsUplinks(g), n.commands.CheckPeerCanRun(g)); err != nil && !n.isShuttingDown() && !n.members.IsGrown() { // a grown cluster has other nodes
		return err
	}
	switch {
	case service.RebootsOnSwitchover(g):
		migrateErr := n.migration.Evacuate(ctx, g, n.drain.update)
		if migrateErr == nil || ctx.Err() != nil || service.IsPausedByUser(g) || !service.RebootsOnSwitchover(g) {
			return migrateErr
		}
		n.journal.Record(events.Warning, "guest-boots", g.Name(), fmt.Sprintf("%s will be shut down and booted on the peer, because its live migration failed: %v", g.Name(), migrateErr))
		synced, cancel := context.WithTimeout(ctx, reprotectTimeout) // a migration changes the protection level temporarily, so the replica must resync after this one
		defer cancel()
		_ = g.Await(synced, func(s *state.State) bool { return s.ReplicationPhase() == state.Synced || !s.IsRunning() })
		return g.SwitchOver(ctx)
	case n.isReplicated(g):
		if g.IsRunning() || g.ShouldRun() {
			return g.SwitchOver(ctx)
		}
		if g.TransferStoppedGuest(ctx) == nil {
			n.journal.Record(events.Info, "guest-handed-over", g.Name(), fmt.Sprintf("%s, which is stopped, switched over to %s", g.Name(), g.OwnerName()))
			return nil
		}
	}
	return n.migration.Evacuate(ctx, g, n.drain.update)
}

// peerSyncTimeout limits one exchange of state with the peer.
const peerSyncTimeout = 3 * time.Second

// checkPeerAcceptsGuests returns an error unless the peer accepts guests. It exchanges state with
// the peer first, because the peer may have just entered maintenance.
func (n *Node) checkPeerAcceptsGuests(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, peerSyncTimeout)
	defer cancel()
	if n.members.IsGrown() { // each guest finds its own destination
		n.commands.SyncWithPeers(ctx)
		return nil
	}
	if err := n.exchange.SyncWith(ctx, n.members.PeerName()); err != nil {
		return fmt.Errorf("the peer does not answer: %w", err)
	}
	return n.peer.CheckAcceptsGuests(n.members.PeerName())
}

// advertisedState returns the state that this node advertises to the peer.
func (n *Node) advertisedState() cluster.NodeAdminState {
	record := n.self.Record()
	return cluster.NodeAdminState{Node: n.config.Name, Version: record.Version, Maintenance: record.Maintenance, Down: record.Down}
}

// onPeerState records what the peer advertised: its maintenance or shutdown state, and the diverged
// disks that it set aside after failovers.
func (n *Node) onPeerState(state cluster.NodeAdminState, diverged map[string][]records.DivergedDisks) {
	n.peer.SetAdminState(state)
	n.peer.SetDivergedDisks(state.Node, diverged)
}

// notifyPeer sends this node's state to the peer immediately. If the peer is unreachable, a later
// exchange delivers the state.
func (n *Node) notifyPeer(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, peerSyncTimeout)
	defer cancel()
	other, paired := n.members.Peer()
	if !paired {
		n.commands.SyncWithPeers(ctx)
		return
	}
	if err := n.exchange.SyncWith(ctx, other.Name); err != nil {
		n.log.Info("cannot send this node's state to the peer; it will be sent when the peer is reachable again", "error", err)
	}
}
