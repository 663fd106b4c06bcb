package lineage

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/wait"
)

// ownRecord is the stored lineage of the local state directory.
type ownRecord struct {
	Runs     []wire.Run `msgpack:"runs"`
	Place    Place      `msgpack:"place"`
	Stopped  bool       `msgpack:"stopped"` // the last run has ended in order
	Standing Standing   `msgpack:"standing"`
}

// sighting is the newest that is known of another voter.
type sighting struct {
	Installation uint64   `msgpack:"installation"`
	Serial       string   `msgpack:"serial"`
	Run          wire.Run `msgpack:"run"`
}

var (
	ownTable      = store.NewTable[ownRecord]("lineage")
	sightingTable = store.NewTable[map[string]sighting]("sightings") // by cluster ID, then by name
)

// CodeConfirmed answers a voter whose standing is Moved, if nothing speaks against it.
const CodeConfirmed = "confirmed"

// The names of one cluster are limited, because a witness cannot trust a cluster.
const maxNames, maxNameLength = 256, 128

// Gate implements transport.Gate. It is safe for concurrent use.
type Gate struct {
	// IsPresent, if set, reports whether a node has just been heard from.
	IsPresent func(node string) bool
	// OnRefusal, if set, is called for each remote end that is refused for good.
	OnRefusal func(name string, why Standing)

	db *store.DB

	mu         sync.Mutex
	own        ownRecord
	shown      []wire.Run // own.Runs as of an earlier write
	isOwnDirty bool
	clusters   map[string]map[string]sighting
	dirty      map[string]bool // by cluster ID
	admissions map[[2]string]admission
}

// admission ends the connections of a run when a later one appears.
type admission struct {
	ctx    context.Context
	cancel context.CancelFunc
}

// New returns a Gate that shows no lineage until Start.
func New(db *store.DB) *Gate {
	return &Gate{db: db, clusters: map[string]map[string]sighting{}, dirty: map[string]bool{}, admissions: map[[2]string]admission{}}
}

// Start durably begins a run. A voter on which no other relies is trusted wherever it runs.
func (g *Gate) Start(place Place, isReliedOn bool) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	err := g.db.Update(func(tx *store.Tx) error {
		row, err := ownTable.Get(tx, store.SingletonKey)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		runs, next := row.Value.Runs, wire.Run{ID: rand.Uint64() | 1, Pulse: 1}
		if len(runs) > 0 {
			next.Pulse += runs[len(runs)-1].Pulse
		}
		g.own = ownRecord{Runs: append(runs[max(0, len(runs)+1-maxRuns):], next), Place: place}
		if g.shown = g.own.Runs; isReliedOn {
			g.own.Standing = row.Value.standingAt(place)
		}
		rows, err := sightingTable.List(tx, "")
		for _, row := range rows {
			g.clusters[row.Key] = row.Value
		}
		_, failure := ownTable.Put(tx, store.SingletonKey, g.own)
		return errors.Join(err, failure)
	})
	if err != nil {
		return fmt.Errorf("store the start of this run: %w", err)
	}
	return nil
}

// Standing returns that of the local state directory.
func (g *Gate) Standing() Standing {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.own.Standing
}

// ChangeStanding sets the standing, unless it is final.
func (g *Gate) ChangeStanding(to Standing) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.own.Standing.IsFinal() {
		g.own.Standing, g.isOwnDirty = to, true
	}
}

// Reset makes a node that has left its cluster trusted again, durably.
func (g *Gate) Reset() error {
	g.mu.Lock()
	g.own.Standing, g.isOwnDirty = Trusted, true
	g.mu.Unlock()
	_, err := g.flush(false, false)
	return err
}

// Lineage returns the local one, or nil before Start.
func (g *Gate) Lineage() *wire.Lineage {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.shown == nil {
		return nil
	}
	return &wire.Lineage{Runs: g.shown, Standing: string(g.own.Standing)}
}

// Require refuses the installations of a name below the given one.
func (g *Gate) Require(cluster, name string, installation uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if installation > g.clusters[cluster][name].Installation {
		g.note(cluster, name, sighting{Installation: installation})
	}
}

// Admit implements transport.Gate.
func (g *Gate) Admit(remote transport.Remote) (context.Context, error) {
	current, err := g.admit(remote)
	if refusal := new(wire.RefusedError); errors.As(err, &refusal) && Standing(refusal.Code).IsFinal() && g.OnRefusal != nil {
		g.OnRefusal(remote.Name, Standing(refusal.Code))
	}
	return current, err
}

func (g *Gate) admit(remote transport.Remote) (context.Context, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	known, theirs := g.clusters[remote.Cluster][remote.Name], wire.Lineage{}
	if remote.Lineage != nil {
		theirs = *remote.Lineage
	}
	next := sighting{Installation: remote.Installation, Serial: remote.Serial}
	if known.Serial == remote.Serial {
		next.Run = known.Run
	}
	switch standing := Standing(theirs.Standing); {
	case g.own.Standing.IsFinal():
		return nil, errors.New("the state directory of the answering host is not in use any more")
	case remote.Installation < known.Installation || standing == Replaced:
		return nil, &wire.RefusedError{Code: string(Replaced), Message: fmt.Sprintf("this host was replaced as node %s", remote.Name)}
	case standing == Copied || len(theirs.Runs) > 0 && !descends(theirs.Runs, next.Run):
		return nil, &wire.RefusedError{Code: string(Copied), Message: fmt.Sprintf("the state directory of %s is a clone or an older copy", remote.Name)}
	case standing == Moved && g.IsPresent != nil && g.IsPresent(remote.Name):
		return nil, fmt.Errorf("another host still answers as node %s", remote.Name)
	case standing == Moved:
		return nil, &wire.RefusedError{Code: CodeConfirmed, Message: fmt.Sprintf("the moved state directory of %s is not confirmed yet", remote.Name)}
	case g.own.Standing == Moved:
		return nil, errors.New("the moved state directory of the answering host is not confirmed yet")
	}
	if len(theirs.Runs) > 0 {
		if run := theirs.Runs[len(theirs.Runs)-1]; run.ID != next.Run.ID || run.Pulse > next.Run.Pulse {
			next.Run = run
		}
	}
	return g.note(remote.Cluster, remote.Name, next), nil
}

// note remembers a sighting, and returns the context of its connections. The caller must hold g.mu.
func (g *Gate) note(cluster, name string, next sighting) context.Context {
	known, isKnown := g.clusters[cluster][name]
	if len(name) > maxNameLength || !isKnown && len(g.clusters[cluster]) >= maxNames {
		return context.Background()
	}
	if g.clusters[cluster] == nil {
		g.clusters[cluster] = map[string]sighting{}
	}
	g.clusters[cluster][name] = next
	key := [2]string{cluster, name}
	a, isAdmitted := g.admissions[key]
	if next.Installation != known.Installation || next.Run.ID != known.Run.ID {
		if g.dirty[cluster] = true; isAdmitted {
			a.cancel()
		}
		isAdmitted = false
	} else if next != known && !g.dirty[cluster] {
		g.dirty[cluster] = false // a mere pulse is stored with the next own one
	}
	if !isAdmitted {
		a.ctx, a.cancel = context.WithCancel(context.Background())
		g.admissions[key] = a
	}
	return a.ctx
}

// The pulses of a run, in seconds: after any change of the database, and otherwise.
const busyPulse, idlePulse = 5, 60

// Run counts pulses and stores what the gate has learned, until ctx is done. A voter whose directory changes only with its
// database needs no idle pulses. A failed write is repeated; the store's other users report it.
func (g *Gate) Run(ctx context.Context, hasIdlePulses bool) {
	age, ownCommit, hasChanged := 0, g.commitID(), false
	for wait.Sleep(ctx, time.Second) {
		age, hasChanged = age+1, hasChanged || g.commitID() != ownCommit
		if age == busyPulse { // a drive that acknowledges flushes too early has had time to write the pulse
			g.mu.Lock()
			g.shown = g.own.Runs
			g.mu.Unlock()
		}
		isDue := hasChanged && age >= busyPulse || hasIdlePulses && age >= idlePulse
		commit, _ := g.flush(isDue, false)
		if ownCommit = max(ownCommit, commit); isDue {
			age, hasChanged = 0, false
		}
	}
	_, _ = g.flush(true, true)
}

func (g *Gate) commitID() (id int) {
	_ = g.db.View(func(tx *store.Tx) error { id = tx.CommitID(); return nil })
	return id
}

// flush stores what is urgent, or everything and a further pulse. It returns the ID of its commit, or 0.
func (g *Gate) flush(pulses, stops bool) (commit int, err error) {
	g.mu.Lock()
	isIdle := len(g.own.Runs) == 0 || !pulses && !g.isOwnDirty && !slices.Contains(slices.Collect(maps.Values(g.dirty)), true)
	g.mu.Unlock()
	if isIdle {
		return 0, nil
	}
	var own ownRecord
	changed := map[string]map[string]sighting{}
	err = g.db.Update(func(tx *store.Tx) error {
		g.mu.Lock()
		own, g.isOwnDirty = g.own, false
		for cluster := range g.dirty {
			changed[cluster] = maps.Clone(g.clusters[cluster])
		}
		clear(g.dirty)
		g.mu.Unlock()
		if own.Runs, own.Stopped, commit = slices.Clone(own.Runs), stops, tx.CommitID(); pulses {
			own.Runs[len(own.Runs)-1].Pulse++
		}
		_, err := ownTable.Put(tx, store.SingletonKey, own)
		for cluster, sightings := range changed {
			_, failure := sightingTable.Put(tx, cluster, sightings)
			err = errors.Join(err, failure)
		}
		return err
	})
	g.mu.Lock()
	defer g.mu.Unlock()
	if err != nil {
		for cluster := range changed {
			g.dirty[cluster] = false
		}
		return 0, err
	}
	if pulses {
		g.own.Runs = own.Runs
	}
	return commit, nil
}
