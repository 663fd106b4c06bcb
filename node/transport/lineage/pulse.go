package lineage

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/store"
	"vmctl/vm/wait"
)

// idlePulse is the number of seconds between the pulses of a run in which nothing changes.
const idlePulse = 60

// NoteDiskWrite reports a write to a replicated disk, which an older copy of this host would lack. It does not block.
func (g *Gate) NoteDiskWrite() { g.hasWritten.Store(true) }

// CountVote adds a pulse to the transaction that stores a vote in a cluster. The pulse is shown before the vote is. A node,
// which has only one cluster, may pass "".
func (g *Gate) CountVote(tx *store.Tx, cluster string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.own.Runs) == 0 {
		return nil
	}
	runs := g.pulse()
	tx.OnCommit(func() { g.show(runs) })
	_, err := ownTable.Put(tx, store.SingletonKey, g.own)
	for id := range g.dirty {
		if err == nil && (id == cluster || cluster == "") {
			_, err = sightingTable.Put(tx, id, g.clusters[id])
		}
	}
	return err
}

// pulse counts one, and returns the runs with it. The caller must hold g.mu, within the transaction that stores them.
func (g *Gate) pulse() []wire.Run {
	g.own.Runs = slices.Clone(g.own.Runs)
	g.own.Runs[len(g.own.Runs)-1].Pulse++
	return g.own.Runs
}

func (g *Gate) show(runs []wire.Run) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if last := len(runs) - 1; last >= 0 && runs[last].Pulse > g.shown[last].Pulse {
		g.shown = runs
	}
}

// Run counts pulses and stores what the gate has learned, until ctx is done. A failed write is repeated; the store's other
// users report it.
func (g *Gate) Run(ctx context.Context) {
	age, last := 0, flushed{commit: g.commitID()}
	for wait.Sleep(ctx, time.Second) {
		g.show(last.runs) // a drive that acknowledges flushes too early has had a second to write the pulse
		age++
		isDue := g.hasWritten.Swap(false) || g.commitID() != last.commit || age >= idlePulse && g.needsIdlePulse()
		if now, err := g.flush(isDue); err == nil && now.commit != 0 {
			if last = now; isDue {
				age = 0
			}
		}
	}
	g.mu.Lock()
	g.own.Stopped = true
	g.mu.Unlock()
	_, _ = g.flush(true)
}

// needsIdlePulse is false for a witness with nothing to store, because its directory changes only with its database.
func (g *Gate) needsIdlePulse() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return !g.options.IsWitness || len(g.dirty) > 0
}

func (g *Gate) commitID() (id int) {
	_ = g.db.View(func(tx *store.Tx) error { id = tx.CommitID(); return nil })
	return id
}

// isUrgent reports whether there is more to store than the pulses of voters that are up. The last pulse of one that has fallen
// silent is what its older copies lack.
func (g *Gate) isUrgent() bool {
	for _, a := range g.admissions {
		if a.isUnstored && time.Since(a.heardAt) >= recently {
			return true
		}
	}
	return g.isOwnDirty || slices.Contains(slices.Collect(maps.Values(g.dirty)), true)
}

// flushed is what a flush has made durable. commit is 0 if there was nothing to store.
type flushed struct {
	commit int
	runs   []wire.Run
}

// flush stores everything, if something is urgent or a further pulse is due.
func (g *Gate) flush(pulses bool) (done flushed, err error) {
	g.mu.Lock()
	isIdle := len(g.own.Runs) == 0 || !pulses && !g.isUrgent()
	g.mu.Unlock()
	if isIdle {
		return done, nil
	}
	var changed []string
	err = g.db.Update(func(tx *store.Tx) error {
		g.mu.Lock()
		defer g.mu.Unlock()
		if pulses {
			g.pulse()
		}
		done, changed, g.isOwnDirty = flushed{tx.CommitID(), g.own.Runs}, slices.Collect(maps.Keys(g.dirty)), false
		clear(g.dirty)
		for _, a := range g.admissions {
			a.isUnstored = false
		}
		_, err := ownTable.Put(tx, store.SingletonKey, g.own)
		for _, cluster := range changed {
			_, failure := sightingTable.Put(tx, cluster, g.clusters[cluster])
			err = errors.Join(err, failure)
		}
		return err
	})
	if err != nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.isOwnDirty = true
		for _, cluster := range changed {
			g.dirty[cluster] = true
		}
	}
	return done, err
}
