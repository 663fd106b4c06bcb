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

// Maintenance implements api.Hosts. On: this node gives its protected guests to
// the peer and takes no new ones. What cannot be moved stays and is reported.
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
	// It is told before anything is done, so that its absence is not mistaken
	// for a failure, whatever happens next.
	refusal := n.askPeer(ctx)
	n.draining.Lock()
	defer n.draining.Unlock()
	defer n.emptied.over()
	moving, end := n.whileInMaintenance(ctx)
	defer end()
	for _, left := range n.moveAll(moving, refusal) {
		g, err := left.guest, left.why
		switch {
		case g.Now().Gone: // by its user's word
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
	n.guests.AwaitShelf(moving) // the host may be switched off after the answer
	report.MovedStates = n.awaitMoved(ctx, report.Moved)
	for _, stay := range report.Stay {
		n.journal.Record(events.Warning, "guest-stays", stay.VM, fmt.Sprintf("%s stays on this node, although the node is in maintenance: %s", stay.VM, stay.Reason))
	}
	return report, nil
}

// setMaintenance stores it. No guest is admitted from then on; one whose disks are being made
// stays here, and off.
func (n *Node) setMaintenance(on bool) error {
	defer n.commands.Hold()()
	if n.self.Maintenance() == on {
		return nil
	}
	return n.self.Change(func(r *cluster.Own) { r.Maintenance = on })
}

// whileInMaintenance gives a context that ends when maintenance does: copying a guest may
// take its time.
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

// copyAtOnce is how many guests that have to be copied go to the peer at a time: one can be
// checked, or given away, while the other is copied. More of them share what there is of
// link and disks.
const copyAtOnce = 2

// syncedBound is how long a guest that could not be moved may take to be protected again.
const syncedBound = 30 * time.Second

// leaving is a guest of a node that is emptied, and why it stays; nil: it was moved.
type leaving struct {
	guest *guest.Guest
	why   error
}

// moveAll moves this node's guests away, unless there is a refusal. Those of which the peer
// has nearly all come first, one by one.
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

// isCopied says whether the peer has what it needs to go on with a guest at once. While the
// replica of a protected one is being brought up to date it has not.
func isCopied(g *guest.Guest) bool {
	now := g.Now()
	return service.Covered(g) && (!now.Running() || now.Phase == state.Synced)
}

// moveAway gives a guest to the peer, running or not.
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
		synced, cancel := context.WithTimeout(ctx, syncedBound) // the move has changed its protection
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

// askBound bounds a question to the peer.
const askBound = 3 * time.Second

// askPeer says whether the peer takes guests now, by its own word: that it went
// into maintenance may not have been heard yet.
func (n *Node) askPeer(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, askBound)
	defer cancel()
	if err := n.exchange.Now(ctx); err != nil {
		return fmt.Errorf("the peer does not answer: %w", err)
	}
	return n.peer.Refusal()
}

// state is what the peer is to know of this node.
func (n *Node) state() cluster.State {
	record := n.self.Current()
	return cluster.State{Node: n.config.Name, Version: record.Version, Maintenance: record.Maintenance, Down: record.Down}
}

// heard takes what the peer says of itself.
func (n *Node) heard(state cluster.State, kept map[string][]records.Kept) {
	n.peer.Heard(state)
	n.peer.HeardKept(kept)
}

// tellPeer lets the peer know of a change of state, now if it answers.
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
