package node

import (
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

// Maintenance implements api.Hosts. Turning maintenance on drains the node: its guests migrate to
// the peer and no new guests are admitted. Guests that cannot be migrated stay and are listed in
// the report.
func (n *Node) Maintenance(ctx context.Context, on bool) (api.Maintenance, error) {
	report := api.Maintenance{Node: n.config.Name, On: on, Moved: []string{}, Stay: []api.Stay{}, Stopped: []api.Stay{}}
	if err := n.setMaintenance(on); err != nil {
		return api.Maintenance{}, err
	}
	if !on {
		n.journal.Record(events.Info, "maintenance-off", "", "maintenance is off: this node accepts guests again")
		n.tellPeer(ctx)
		return report, nil
	}
	n.journal.Record(events.Warning, "maintenance-on", "", "maintenance is on: this node hands its guests over to the peer")
	// Notify the peer first, so that it does not mistake this node's absence for a failure,
	// whatever happens next.
	refusal := n.askPeer(ctx)
	n.draining.Lock()
	defer n.draining.Unlock()
	defer n.emptied.over()
	moving, end := n.whileInMaintenance(ctx)
	defer end()
	for _, left := range n.moveAll(moving, refusal) {
		g, err := left.guest, left.why
		switch {
		case g.Now().Gone: // removed by the user
		case err == nil:
			report.Moved = append(report.Moved, g.Name())
		case g.IsRunning() || g.IsWanted():
			report.Stay = append(report.Stay, api.Stay{VM: g.Name(), Reason: err.Error()})
		default:
			report.Stopped = append(report.Stopped, api.Stay{VM: g.Name(), Reason: err.Error()})
		}
	}
	for _, g := range n.guests.List() {
		if g.Standby.Ahead().Gives() {
			n.emptied.more(1)
			n.emptied.tell(api.Migration{VM: g.Name(), Phase: string(migrate.PostCopy), Phases: []api.MigrationPhase{}})
		}
	}
	n.guests.AwaitShelf(moving) // finish post-copy: the host may be powered off next
	report.MovedStates = n.awaitMoved(ctx, report.Moved)
	for _, stay := range report.Stay {
		n.journal.Record(events.Warning, "guest-stays", stay.VM, fmt.Sprintf("%s stays on this node, although the node is in maintenance: %s", stay.VM, stay.Reason))
	}
	return report, nil
}

// setMaintenance persists the maintenance flag. While the flag is set no guest is admitted. A guest
// whose disks are still being created stays on this node, stopped.
func (n *Node) setMaintenance(on bool) error {
	defer n.commands.Hold()()
	if n.self.Maintenance() == on {
		return nil
	}
	return n.self.Change(func(r *cluster.Own) { r.Maintenance = on })
}

// maintenanceContext returns a context that is canceled when maintenance is turned off or the node
// shuts down, so that long migrations are aborted.
func (n *Node) whileInMaintenance(ctx context.Context) (moving context.Context, end func()) {
	moving, cancel := context.WithCancelCause(ctx)
	stop := task.Start(moving, func(ctx context.Context) {
		task.Every(ctx, maintenanceLook, func() {
			if !n.self.Maintenance() || n.down() {
				cancel(errors.New("maintenance was ended"))
			}
		})
	})
	return moving, func() { cancel(nil); stop() }
}

const maintenanceLook = 200 * time.Millisecond

// maxConcurrentCopies limits the concurrent migrations that must copy data during a drain. With
// two, one guest can be checked or switched over while the other is copied. More would only compete
// for network and disk bandwidth.
const copyAtOnce = 2

// reprotectTimeout limits the wait for a guest's replica to be in sync again after a failed live
// migration.
const syncedBound = 30 * time.Second

// drainResult is the outcome of a drain for one guest. err is nil if the guest was migrated.
type leaving struct {
	guest *guest.Guest
	why   error
}

// evacuateAll migrates this node's guests to the peer. If refusal is not nil, it migrates nothing
// and returns refusal for every guest. Guests that need no copying go first, one at a time.
func (n *Node) moveAll(ctx context.Context, refusal error) (all []*leaving) {
	for _, g := range n.guests.List() {
		if g.IsMine() {
			all = append(all, &leaving{g, refusal})
		}
	}
	if refusal != nil {
		return all
	}
	n.emptied.more(len(all))
	var copies []*leaving
	for _, one := range all {
		if !isCopied(one.guest) || service.Boots(one.guest) {
			copies = append(copies, one)
			continue
		}
		one.why = n.moveAway(ctx, one.guest)
	}
	var parts sync.WaitGroup
	slots := make(chan struct{}, copyAtOnce)
	for _, one := range copies {
		slots <- struct{}{}
		parts.Go(func() {
			defer func() { <-slots }()
			one.why = n.moveAway(ctx, one.guest)
		})
	}
	parts.Wait()
	return all
}

// isReplicated reports whether the guest is protected and the peer has the data to resume it
// immediately. It returns false for a running guest whose replica is still resyncing.
func isCopied(g *guest.Guest) bool {
	now := g.Now()
	return service.Covered(g) && (!now.Running() || now.Phase == state.Synced)
}

// evacuateGuest moves a running or stopped guest to the peer. If the live migration of an unpaused
// guest with disk-only protection fails, the guest is shut down and booted on the peer.
func (n *Node) moveAway(ctx context.Context, g *guest.Guest) error {
	n.emptied.begin(g)
	defer n.emptied.end(g)
	switch {
	case service.Boots(g):
		why := n.migration.Empty(ctx, g, n.emptied.tell)
		if why == nil || ctx.Err() != nil || service.Paused(g) || !service.Boots(g) {
			return why
		}
		n.journal.Record(events.Warning, "guest-boots", g.Name(), fmt.Sprintf("%s is shut down and boots on the other node, because it could not be moved with its memory: %v", g.Name(), why))
		synced, cancel := context.WithTimeout(ctx, syncedBound) // the migration changed the protection level
		defer cancel()
		_ = g.Await(synced, func(s *state.State) bool { return s.Phase == state.Synced || !s.Running() })
		return g.HandOver(ctx)
	case isCopied(g):
		if g.IsRunning() || g.IsWanted() {
			return g.HandOver(ctx)
		}
		if g.GiveOff(ctx) == nil {
			n.journal.Record(events.Info, "guest-handed-over", g.Name(), fmt.Sprintf("handed %s, which is stopped, over to %s", g.Name(), g.OwnerName()))
			return nil
		}
	}
	return n.migration.Empty(ctx, g, n.emptied.tell)
}

// peerSyncTimeout limits one exchange of state with the peer.
const askBound = 3 * time.Second

// checkPeerAcceptsGuests returns an error unless the peer accepts guests. It exchanges state with
// the peer first, because the peer may have just entered maintenance.
func (n *Node) askPeer(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, askBound)
	defer cancel()
	if err := n.exchange.Now(ctx); err != nil {
		return fmt.Errorf("the peer does not answer: %w", err)
	}
	return n.peer.Refusal()
}

// advertisedState returns the state that this node advertises to the peer.
func (n *Node) state() cluster.State {
	record := n.self.Current()
	return cluster.State{Node: n.config.Name, Version: record.Version, Maintenance: record.Maintenance, Down: record.Down}
}

// onPeerState records the state and the diverged disks that the peer advertised.
func (n *Node) heard(state cluster.State, kept map[string][]records.Kept) {
	n.peer.Heard(state)
	n.peer.HeardKept(kept)
}

// notifyPeer sends this node's state to the peer immediately. If the peer is unreachable, a later
// exchange delivers the state.
func (n *Node) tellPeer(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, askBound)
	defer cancel()
	if _, paired := n.members.Peer(); !paired {
		return
	}
	if err := n.exchange.Now(ctx); err != nil {
		n.log.Info("cannot tell the peer about the state of this node; vmctl tells it when the peer is back", "error", err)
	}
}
