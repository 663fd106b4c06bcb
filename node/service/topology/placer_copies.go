package topology

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/state"
)

// This file has the placer's background copies: seeds, and resyncs of stopped guests.

// maxMoveBackoff limits the delay after failed copies. It is longer than a node keeps an unused seed, so
// that a seed that cannot be completed does not occupy that node's pool for good.
const maxMoveBackoff = time.Hour

// replicaMove is one such copy.
type replicaMove struct {
	name     string // of the guest
	from, to string
	began    time.Time
	cancel   context.CancelFunc
	result   chan error // capacity 1
}

// isObsolete reports whether a seed has lost its reason, given the results of reasonToMove. A silent
// destination is left to the seed's own timeout, because its agent may only be restarting.
func (m *replicaMove) isObsolete(now state.State, only, cause string, isDestinationSilent bool) bool {
	return now.Partner() == m.from && m.from != m.to && !isDestinationSilent && (cause == "" || only != "" && only != m.to)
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
		if info := p.Peers.Info(node); only == "" && slices.Contains(info.Seeds, g.ID) && choice.Rejected[node] == "" && p.failedMoves[g.ID].delay < time.Minute {
			choice.Host = node
		}
	}
	p.startInBackground(ctx, g, choice.Host, func(ctx context.Context) error { return p.grown.moveReplica(ctx, g, choice.Host, cause) })
	return nil
}

func (p *placer) startInBackground(ctx context.Context, g *guest.Guest, to string, copy func(context.Context) error) {
	ctx, cancel := context.WithCancel(ctx)
	move := &replicaMove{name: g.Name(), from: g.State().Partner(), to: to, began: time.Now(), cancel: cancel, result: make(chan error, 1)}
	p.moves[g.ID] = move
	go func() {
		defer cancel()
		move.result <- copy(ctx)
	}()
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
				fmt.Sprintf("cannot move the replica of %s; the next attempt is in %v: %s", move.name, p.failedMoves[uuid].delay, events.JoinLines(api.AsError(err).Message)))
		default:
			if time.Since(move.began) < firstSyncPatience {
				active++
			}
		}
	}
	return failures, active
}
