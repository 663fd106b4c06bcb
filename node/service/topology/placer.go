package topology

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"syscall"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

const (
	placementInterval = 500 * time.Millisecond
	// placementRetryDelay is how long a guest waits after a failed attempt to move its replica.
	placementRetryDelay = 3 * time.Second
	// maxFirstSyncs limits the new replicas that one owner fills at a time. A sync that takes longer
	// than firstSyncPatience stops counting, so that a large guest does not starve the others.
	maxFirstSyncs     = 2
	firstSyncPatience = 10 * time.Minute
	// registryCheckInterval is how often etcd's entries are compared with unchanged guests.
	registryCheckInterval = time.Minute

	// alarmUnplaced is active while a guest needs a new replica, but cannot get one.
	alarmUnplaced = "replica-unplaced"
)

// placer gives this node's guests new replicas, and keeps their records and etcd's entries up to date. Each node
// places only the guests that it owns. Its state belongs to Run's goroutine.
type placer struct {
	service.Base
	grown *grown

	triedAt      map[string]time.Time    // by UUID
	lackingSince map[string]time.Time    // by UUID: since when the partner cannot run the guest
	homeSince    map[string]time.Time    // by node: since when it has been available
	moves        map[string]*replicaMove // by UUID
	failedMoves  map[string]failedMove   // by UUID
	registered   map[string]registry.Entry
	registeredAt time.Time
}

// Run places guests until ctx is done. It does nothing in a pair.
func (p *placer) Run(ctx context.Context) {
	p.triedAt, p.lackingSince, p.homeSince = map[string]time.Time{}, map[string]time.Time{}, map[string]time.Time{}
	p.moves, p.failedMoves = map[string]*replicaMove{}, map[string]failedMove{}
	defer func() {
		for _, move := range p.moves { // ctx is done, which cancels them
			<-move.result
		}
	}()
	if p.Peers.Members.Roster() == nil {
		p.clearAlarmsExcept(nil)
		if p.Peers.Members.AwaitRoster(ctx); ctx.Err() != nil {
			return
		}
	}
	for _, g := range p.Guests.List() { // an earlier agent may have stored a record, but not its consequence
		p.Guests.ObserveSeat(g)
	}
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, 2*placementInterval, func() { p.updateRegistry(ctx) })
	})()
	task.Every(ctx, placementInterval, func() {
		if roster := p.Peers.Members.Roster(); roster.IsActive() {
			p.placeAll(ctx, roster)
		} else {
			p.clearAlarmsExcept(nil)
		}
	})
}

// ownedGuests returns the guests that this node owns and may run, highest priority first.
func (p *placer) ownedGuests() []*guest.Guest {
	owned := slices.DeleteFunc(p.Guests.ListInvolved(), func(g *guest.Guest) bool {
		now := g.State()
		return !now.HasLease() || now.PendingFailover() != nil
	})
	slices.SortStableFunc(owned, func(a, b *guest.Guest) int {
		return cmp.Compare(b.Spec().Recovery.Priority, a.Spec().Recovery.Priority)
	})
	return owned
}

func (p *placer) placeAll(ctx context.Context, roster *records.Roster) {
	owned, syncing := p.ownedGuests(), 0
	for _, node := range p.Peers.Names() {
		if p.Peers.Silence(node) > 0 || p.Peers.CheckAcceptsGuests(node) != nil {
			delete(p.homeSince, node)
		} else if p.homeSince[node].IsZero() {
			p.homeSince[node] = time.Now()
		}
	}
	for _, g := range owned {
		p.updateRecord(g)
		now := g.State()
		isFirstSync := now.IsRunning() && !isSettled(now) && now.ResyncFailure() == ""
		if isFirstSync && p.Peers.Silence(now.Partner()) == 0 && time.Since(p.triedAt[g.ID]) < firstSyncPatience {
			syncing++
		}
	}
	failures, seeding := p.collectMoves()
	unplaced := map[string]bool{}
	for _, g := range owned {
		now, err := g.State(), failures[g.ID]
		only, cause, isUrgent := p.reasonToMove(g, roster)
		isSeeded := needsSeed(now)
		mayCopy := syncing+seeding < maxFirstSyncs && !p.isBackingOff(g.ID, only) // an unprotected guest does not wait for seeds, but they wait for it
		unplaced[g.Name()] = cause != "" || p.moves[g.ID] != nil
		switch move := p.moves[g.ID]; {
		case move != nil:
			if move.isObsolete(now, only, cause, p.Peers.Silence(move.to) > 0) {
				move.cancel()
			}
		case time.Since(p.triedAt[g.ID]) < placementRetryDelay || g.Activity().IsMigrating():
		case cause == "" || !isUrgent && p.grown.isCatchingUp(now):
		case isSeeded && mayCopy:
			if err = p.startMove(ctx, g, only, cause); err == nil {
				seeding++
			}
		case !isSeeded && (syncing < maxFirstSyncs || !g.IsRunning()):
			var changed bool
			hasRun := g.TryStep(func() { changed, err = p.grown.changePartner(ctx, g, p.grown.requestFor(ctx, g, only), cause) })
			if hasRun {
				p.triedAt[g.ID] = time.Now()
			}
			if changed && g.IsRunning() {
				syncing++
			}
		}
		isRequested := only != "" && only == g.Spec().Protection.ReplicaOn
		if err != nil && ctx.Err() == nil && cause != "" && (isUrgent || isRequested && isSeeded) {
			p.Alarms.RaiseOrClear(alarmUnplaced, g.Name(), true,
				fmt.Sprintf("%s needs a new replica, because %s, but cannot get one: %s", g.Name(), cause, api.AsError(err).Message))
		}
		if err != nil && api.AsError(err).Code == api.Unreachable { // etcd would keep every other guest waiting too
			unplaced = nil
			break
		}
	}
	if unplaced != nil {
		p.clearAlarmsExcept(unplaced)
	}
	maps.DeleteFunc(p.triedAt, func(_ string, at time.Time) bool { return time.Since(at) > firstSyncPatience })
	maps.DeleteFunc(p.failedMoves, func(uuid string, _ failedMove) bool { return p.Guests.Get(uuid) == nil })
	maps.DeleteFunc(p.lackingSince, func(uuid string, _ time.Time) bool { return p.Guests.Get(uuid) == nil })
}

func (p *placer) clearAlarmsExcept(unplaced map[string]bool) {
	for _, alarm := range p.Alarms.List() {
		if alarm.Kind == alarmUnplaced && !unplaced[alarm.VM] {
			p.Alarms.RaiseOrClear(alarmUnplaced, alarm.VM, false, "")
		}
	}
}

func isSettled(now state.State) bool {
	return now.Record().Placement != nil && now.Record().Placement.Settled
}

// updateRecord tells the other nodes where a guest is, and when its former replica may be deleted.
func (p *placer) updateRecord(g *guest.Guest) {
	now := g.State()
	isStale := now.HasStalePlacement() || now.LocalState().Seat != now.Seat()
	if !isStale && !isDueToSettle(now) {
		return
	}

	g.TryStep(func() {
		var err error
		if isStale && g.IsOwner() {
			err = g.Seat.RecordSeat("")
		} else if isDueToSettle(g.State()) {
			err = markSettled(g)
		}
		if err != nil {
			g.Log.Warn("cannot store the guest's placement; will retry", "error", err)
		}
	})
}

// reasonToMove returns why a guest needs another partner, or "". only is the node that it must be, if
// any. isUrgent is set if the guest is unprotected meanwhile.
func (p *placer) reasonToMove(g *guest.Guest, roster *records.Roster) (only, cause string, isUrgent bool) {
	now := g.State()
	spec, partner := now.Record().Spec, now.Partner()
	isProtected, isAvailable := spec.Protection.Level != specs.ProtectNone, func(node string) bool { return !p.homeSince[node].IsZero() && roster.Has(node) }
	info := p.Peers.Info(partner)
	lacks := cmp.Or(info.MissingPrerequisites[g.ID], missingLabel(spec, info.Labels), p.grown.avoidableShortfall(spec, partner))
	if lacks == "" && strings.Contains(now.ResyncFailure(), syscall.ENOSPC.Error()) { // the partner reports only the text of its errors
		lacks = "it has no space for the replica"
	}
	if lacks == "" || !isAvailable(partner) {
		delete(p.lackingSince, g.ID)
	} else if p.lackingSince[g.ID].IsZero() {
		p.lackingSince[g.ID] = time.Now()
	}
	wanted, home := spec.Protection.ReplicaOn, spec.Recovery.Home
	fits := func(node string) bool {
		_, err := p.grown.choosePartner(placementRequest{spec: spec, only: node}, nil)
		return err == nil
	}
	switch {
	case now.Record().Migration != nil:
	case roster.Has(partner) && !now.IsRunning() && !now.IsStoppedAndIdle(): // it is starting, stopping or being copied
	case isProtected && wanted != partner && isAvailable(wanted) && (roster.Has(partner) && p.Peers.Silence(partner) == 0 || fits(wanted)):
		return wanted, "its spec has replica_on " + wanted, false
	case !roster.Has(partner):
		return "", "node " + partner + " was removed", isProtected
	case !isProtected:
	case p.Peers.IsRevoked(partner) && p.Peers.Silence(partner) > 0:
		return "", "the host of node " + partner + " is revoked", true
	case p.Peers.Silence(partner) > roster.ReprotectAfter:
		return "", fmt.Sprintf("node %s has been unreachable for more than %v", partner, roster.ReprotectAfter), true
	case wanted == partner:
	case !p.lackingSince[g.ID].IsZero() && time.Since(p.lackingSince[g.ID]) > roster.ReprotectAfter:
		return "", fmt.Sprintf("it would not work on node %s: %s", partner, lacks), true
	case now.IsRunning() && spec.Recovery.Failback == specs.FailbackWhenSynced && wanted == "" && home != partner &&
		isAvailable(home) && time.Since(p.homeSince[home]) > spec.Recovery.FailbackDelay():
		return home, "it fails back to its home node " + home, false
	default:
		return "", p.grown.whyReplicaLeaves(g), false
	}
	return "", "", false
}

// updateRegistry makes etcd's entries match this node's guests. That also fills a rebuilt etcd.
func (p *placer) updateRegistry(ctx context.Context) {
	roster := p.Peers.Members.Roster()
	if problem, _ := p.grown.registry.Health(); !roster.IsActive() || problem != "" {
		p.registered = nil
		return
	}
	owned := p.ownedGuests()
	wanted := map[string]registry.Entry{"": {Seat: roster.Generation, Owner: roster.Seed}} // a new generation counts as a change
	for _, g := range owned {
		wanted[g.ID], _ = p.grown.entryOf(g, registry.Entry{})
	}
	if maps.Equal(wanted, p.registered) && time.Since(p.registeredAt) < registryCheckInterval {
		return
	}
	stored, err := p.grown.registry.Guests(ctx)
	for _, g := range owned {
		if err == nil && stored[g.ID] != wanted[g.ID] && !p.updateEntry(ctx, g, &err) {
			delete(wanted, g.ID) // try again in the next round
		}
	}
	for uuid, e := range stored {
		if e.Name != "" && p.Guests.Get(uuid) == nil && (e.Owner == p.Node || !p.grown.isReserved(uuid, e)) && err == nil {
			p.grown.releaseEntry(ctx, uuid)
		}
	}
	if err == nil {
		p.registered, p.registeredAt = wanted, time.Now()
	}
}

// updateEntry reports whether it had the chance to update a guest's entry. The step lock keeps it from
// undoing the reservation of a rename or a change of pair.
func (p *placer) updateEntry(ctx context.Context, g *guest.Guest, failure *error) bool {
	if _, claimed := p.Peers.Claim(g.ID); claimed {
		return false
	}

	return g.TryStep(func() {
		err := p.grown.registry.UpdateGuest(ctx, g.ID, func(all map[string]registry.Entry) (registry.Entry, error) { return p.grown.entryOf(g, all[g.ID]) })
		if err != error(errSuperseded) {
			*failure = err
		}
	})
}

// maxMoveBackoff limits the delay after failed copies. It is longer than a node keeps an unused seed, so
// that a seed that cannot be completed does not occupy that node's pool for good.
const maxMoveBackoff = time.Hour

// replicaMove is the copy of a replica to another node.
type replicaMove struct {
	name     string // of the guest
	from, to string
	began    time.Time
	cancel   context.CancelFunc // ends the seed, but not the change of pair
	result   chan error         // capacity 1
}

// isObsolete reports whether a seed has lost its reason, given the results of reasonToMove. A silent
// destination is left to the seed's own timeout, because its agent may only be restarting.
func (m *replicaMove) isObsolete(now state.State, only, cause string, isDestinationSilent bool) bool {
	return now.Partner() == m.from && !isDestinationSilent && (cause == "" || only != "" && only != m.to)
}

// failedMove delays the next copy, which may have to read all disks again.
type failedMove struct {
	to    string
	at    time.Time
	delay time.Duration
}

// again returns the record of a further failure.
func (f failedMove) again(to string, now time.Time) failedMove {
	if f.to != to {
		return failedMove{to, now, placementRetryDelay}
	}
	return failedMove{to, now, min(4*f.delay, maxMoveBackoff)}
}

// isBackingOff reports whether a guest's next copy must wait. only is the node that it would go to, if known.
func (p *placer) isBackingOff(uuid, only string) bool {
	f := p.failedMoves[uuid]
	return (only == "" || only == f.to) && time.Since(f.at) < f.delay && p.Peers.Silence(f.to) == 0
}

// startMove chooses a guest's next partner, and moves the replica there in the background.
func (p *placer) startMove(ctx context.Context, g *guest.Guest, only, cause string) error {
	p.triedAt[g.ID] = time.Now()
	r := p.grown.requestFor(ctx, g, only)
	choice, err := p.grown.choosePartner(r, nil)
	if err != nil || choice.Host == g.State().Partner() {
		return err
	}
	for _, node := range p.Peers.Names() { // continue an interrupted seed, unless that keeps failing
		info := p.Peers.Info(node)
		if only == "" && slices.Contains(info.Seeds, g.ID) && choice.Rejected[node] == "" && p.failedMoves[g.ID].delay < time.Minute {
			choice.Host = node
		}
	}
	seeding, cancel := context.WithCancel(ctx)
	move := &replicaMove{name: g.Name(), from: g.State().Partner(), to: choice.Host, began: time.Now(), cancel: cancel, result: make(chan error, 1)}
	p.moves[g.ID] = move
	go func() {
		defer cancel()
		move.result <- p.grown.moveReplica(ctx, seeding, g, move.to, cause)
	}()
	return nil
}

// collectMoves returns the errors of the copies that have just ended, by UUID, and the number of
// others that count towards maxFirstSyncs.
func (p *placer) collectMoves() (failures map[string]error, active int) {
	failures = map[string]error{}
	for uuid, move := range p.moves {
		select {
		case err := <-move.result:
			delete(p.moves, uuid)
			if p.triedAt[uuid] = time.Now(); err == nil || errors.Is(err, context.Canceled) {
				delete(p.failedMoves, uuid)
				continue
			}
			if failures[uuid] = err; api.AsError(err).Code == api.Unreachable { // etcd is unavailable, and nothing was copied in vain
				continue
			}
			p.failedMoves[uuid] = p.failedMoves[uuid].again(move.to, time.Now())
			p.Journal.Record(events.Warning, "replica-move-failed", move.name,
				fmt.Sprintf("cannot move the replica of %s; the next attempt is in %v: %s",
					move.name, p.failedMoves[uuid].delay, events.JoinLines(api.AsError(err).Message)))
		default:
			if time.Since(move.began) < firstSyncPatience {
				active++
			}
		}
	}
	return failures, active
}
