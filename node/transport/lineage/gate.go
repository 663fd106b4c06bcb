package lineage

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/store"
)

// ownRecord is the stored lineage of the local state directory.
type ownRecord struct {
	Runs     []wire.Run `msgpack:"runs"`
	Place    Place      `msgpack:"place"`
	Stopped  bool       `msgpack:"stopped"` // the last run has ended in order
	Standing Standing   `msgpack:"standing"`
	// RefusedBy lists the clusters that have seen a later state of a witness. They cannot speak for the others.
	RefusedBy []string `msgpack:"refused_by,omitempty"`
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

// CodeWitnessCopied is the answer of a witness that the caller's cluster has found to be a copy.
const CodeWitnessCopied = "witness-copied"

// recently is the time within which a voter that is up has renewed a lease, and has redialed another that has returned.
const recently = 2 * time.Second

// restartVetting is how long an agent that may have running guests waits for the other voters' verdicts.
const restartVetting = 200 * time.Millisecond

// The names of one cluster are limited, because a witness cannot trust a cluster.
const maxNames, maxNameLength = 256, 128

// Options describe the voter that a Gate belongs to.
type Options struct {
	// IsPresent, if set, reports whether a node has just been heard from.
	IsPresent func(node string) bool
	// OnRefusal, if set, is called for each remote end that is refused for good.
	OnRefusal func(name string, why Standing)
	// OnProtocol, if set, is told the protocol of each remote end, also of one that is too old.
	OnProtocol func(name string, speaks protocol.Number)

	// IsWitness is set for a voter that serves many clusters, and dials nobody.
	IsWitness bool
}

// Gate implements transport.Gate. It is safe for concurrent use.
type Gate struct {
	options     Options
	db          *store.DB
	hasWritten  atomic.Bool // a replicated disk was written since the last pulse
	vetted      chan struct{}
	endVetting  func()
	started     time.Time
	hasRebooted bool // the previous run was under another kernel, so no guest has survived it

	mu         sync.Mutex
	own        ownRecord
	shown      []wire.Run // own.Runs as far as they are durable
	isOwnDirty bool
	resetAt    time.Time // earlier handshakes belong to a membership that has ended
	clusters   map[string]map[string]sighting
	dirty      map[string]bool // by cluster ID; true if the change is more than a pulse
	admissions map[[2]string]*admission
}

// New returns a Gate that shows no lineage until Start.
func New(db *store.DB, options Options) *Gate {
	g := &Gate{options: options, db: db, clusters: map[string]map[string]sighting{}, dirty: map[string]bool{}, admissions: map[[2]string]*admission{}}
	g.vetted = make(chan struct{})
	g.endVetting = sync.OnceFunc(func() { close(g.vetted) })
	return g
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
		g.own = ownRecord{Runs: append(runs[max(0, len(runs)+1-maxRuns):], next), Place: place.after(row.Value.Place), RefusedBy: row.Value.RefusedBy}
		g.started, g.hasRebooted = time.Now(), differs(row.Value.Place.Boot, place.Boot)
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

// HasRebooted reports whether this is the first run since the machine has booted.
func (g *Gate) HasRebooted() bool { return g.hasRebooted }

// AwaitVetting waits for EndVetting, but only briefly if guests may depend on this node's votes.
func (g *Gate) AwaitVetting(ctx context.Context) {
	limit := restartVetting
	if g.hasRebooted {
		limit = recently
	}
	ctx, cancel := context.WithDeadline(ctx, g.started.Add(limit))
	defer cancel()
	select {
	case <-g.vetted:
	case <-ctx.Done():
	}
}

// EndVetting reports that this node has called every other voter once, so that each could refuse it.
func (g *Gate) EndVetting() { g.endVetting() }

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
	g.changeStanding(to)
}

// AcceptVerdict is like ChangeStanding for the answer to a call that began at the given time.
func (g *Gate) AcceptVerdict(verdict Standing, began time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !began.Before(g.resetAt) {
		g.changeStanding(verdict)
	}
}

func (g *Gate) changeStanding(to Standing) {
	if g.own.Standing.IsFinal() {
		return
	}
	if g.own.Standing, g.isOwnDirty = to, true; to.IsFinal() {
		for key := range g.admissions {
			g.dismiss(key)
		}
	}
}

// Flush stores a changed standing now. Run would do so within a second.
func (g *Gate) Flush() error {
	_, err := g.flush(false)
	return err
}

// dismiss ends the connections of a remote end.
func (g *Gate) dismiss(key [2]string) {
	if a := g.admissions[key]; a != nil {
		a.cancel(nil)
		delete(g.admissions, key)
	}
}

// Reset makes a node that has left its cluster trusted again, durably.
func (g *Gate) Reset() error {
	g.mu.Lock()
	g.own.Standing, g.isOwnDirty, g.resetAt = Trusted, true, time.Now()
	g.mu.Unlock()
	_, err := g.flush(false)
	return err
}

// Lineage implements transport.Gate. It returns nil before Start.
func (g *Gate) Lineage(to transport.Remote) *wire.Lineage {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.shown == nil {
		return nil
	}
	own := &wire.Lineage{Runs: g.shown, Standing: string(g.own.Standing)}
	if known := g.clusters[to.Cluster][to.Name]; known.Run.ID != 0 && known.Serial == to.Serial {
		own.Seen, own.WasJustSeen = &known.Run, g.wasJustHeard(to)
	}
	return own
}

func (g *Gate) wasJustHeard(remote transport.Remote) bool {
	a := g.admissions[[2]string{remote.Cluster, remote.Name}]
	return a != nil && time.Since(a.heardAt) < recently
}

// Require refuses the installations of a name below the given one.
func (g *Gate) Require(cluster, name string, installation uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if installation > g.clusters[cluster][name].Installation {
		if a := g.admissions[[2]string{cluster, name}]; a != nil {
			a.cancel(transport.ErrShutOut)
		}
		g.note(cluster, name, sighting{Installation: installation})
	}
}

// ForgetOtherHosts durably forgets the hosts of a cluster that the pins do not name. All its nodes must connect anew.
func (g *Gate) ForgetOtherHosts(cluster string, pins keyring.Pins) error {
	g.mu.Lock()
	for name, known := range g.clusters[cluster] {
		if pin, isPinned := pins[name]; !isPinned || pin.Installation != known.Installation {
			delete(g.clusters[cluster], name)
			g.dirty[cluster] = true
		}
		g.dismiss([2]string{cluster, name})
	}
	g.mu.Unlock()
	_, err := g.flush(false)
	return err
}

// Admit implements transport.Gate.
func (g *Gate) Admit(remote transport.Remote) (context.Context, wire.Progress, error) {
	if g.options.OnProtocol != nil {
		g.options.OnProtocol(remote.Name, remote.Protocol)
	}
	err := remote.Protocol.Check(remote.Name)
	if err != nil {
		return nil, nil, err
	}

	a, err := g.admit(remote)
	if refusal := new(wire.RefusedError); errors.As(err, &refusal) && Standing(refusal.Code).IsFinal() && g.options.OnRefusal != nil {
		g.options.OnRefusal(remote.Name, Standing(refusal.Code))
	}
	switch {
	case err != nil:
		return nil, nil, err
	case a == nil:
		return context.Background(), nil, nil
	}
	return a.ctx, progress{a}, nil
}

func (g *Gate) admit(remote transport.Remote) (*admission, error) {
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
	seen, last := next.Run, wire.Run{}
	if len(theirs.Runs) > 0 {
		last = theirs.Runs[len(theirs.Runs)-1]
	}
	if a := g.admissions[[2]string{remote.Cluster, remote.Name}]; a != nil && last.ID == seen.ID && !a.pulsedAt.Before(remote.Began) {
		seen.Pulse = 0 // another connection has overtaken this handshake
	}
	switch standing := Standing(theirs.Standing); {
	case g.own.Standing.IsFinal() || remote.Began.Before(g.resetAt):
		return nil, errRefusedHere
	case remote.Installation < known.Installation || standing == Replaced:
		return nil, &wire.RefusedError{Code: string(Replaced), Message: fmt.Sprintf("this host was replaced as node %s", remote.Name)}
	case standing == Copied || last.ID != 0 && !descends(theirs.Runs, seen):
		return nil, &wire.RefusedError{Code: string(Copied), Message: fmt.Sprintf("the state directory of %s is a clone or an older copy", remote.Name)}
	case standing == Moved && (g.wasJustHeard(remote) || g.options.IsPresent != nil && g.options.IsPresent(remote.Name)):
		return nil, fmt.Errorf("another host still answers as node %s", remote.Name)
	case standing == Moved:
		return nil, &wire.RefusedError{Code: CodeConfirmed, Message: fmt.Sprintf("the moved state directory of %s is not confirmed yet", remote.Name)}
	}
	if err := g.judgeSelf(remote.Cluster, theirs); err != nil {
		return nil, err
	}
	if last.ID != 0 && (last.ID != next.Run.ID || last.Pulse > next.Run.Pulse) {
		next.Run = last
	}
	return g.note(remote.Cluster, remote.Name, next), nil
}

var errRefusedHere = errors.New("the state directory of the answering host is not in use any more")

// judgeSelf returns why this voter must not serve a cluster, given what one of its nodes knows. The caller must hold g.mu.
func (g *Gate) judgeSelf(cluster string, theirs wire.Lineage) error {
	isBehind := theirs.Seen != nil && g.shown != nil && !descends(g.shown, *theirs.Seen)
	if isBehind && g.options.IsWitness && !slices.Contains(g.own.RefusedBy, cluster) {
		g.own.RefusedBy, g.isOwnDirty = append(slices.Clip(g.own.RefusedBy), cluster), true
		for name := range g.clusters[cluster] {
			g.dismiss([2]string{cluster, name})
		}
	}
	switch {
	case slices.Contains(g.own.RefusedBy, cluster):
		return &wire.RefusedError{Code: CodeWitnessCopied, Message: "the state directory of the witness is a clone or an older copy"}
	case isBehind:
		g.changeStanding(Copied)
		return errRefusedHere
	case g.own.Standing == Moved:
		return errors.New("the moved state directory of the answering host is not confirmed yet")
	case g.options.IsWitness && theirs.Seen != nil && !theirs.WasJustSeen && time.Since(g.started) < recently && theirs.Seen.ID != g.shown[len(g.shown)-1].ID:
		// This node may have missed a vote that the witness has lost, and the node that knows of it has not called yet.
		return errors.New("the witness has just started")
	}
	return nil
}

// note remembers a sighting. It returns nil if the cluster has exceeded its limits. The caller must hold g.mu.
func (g *Gate) note(cluster, name string, next sighting) *admission {
	known, isKnown := g.clusters[cluster][name]
	if len(name) > maxNameLength || !isKnown && len(g.clusters[cluster]) >= maxNames {
		return nil
	}
	if g.clusters[cluster] == nil {
		g.clusters[cluster] = map[string]sighting{}
	}
	g.clusters[cluster][name] = next
	key := [2]string{cluster, name}
	if next.Installation != known.Installation || next.Run.ID != known.Run.ID {
		g.dirty[cluster] = true
		g.dismiss(key)
	}
	a := g.admissions[key]
	if a == nil {
		a = &admission{gate: g, cluster: cluster, name: name}
		a.ctx, a.cancel = context.WithCancelCause(context.Background())
		g.admissions[key] = a
	}
	if next != known {
		a.pulsedAt = time.Now()
		if !g.dirty[cluster] {
			g.dirty[cluster] = false // a mere pulse is stored with the next own one
		}
	}
	return a
}

// admission is one run of a remote end. It ends when a later run appears. The Gate's lock guards it.
type admission struct {
	gate          *Gate
	cluster, name string
	ctx           context.Context
	cancel        context.CancelCauseFunc
	pulsedAt      time.Time // when its sighting last changed
	heardAt       time.Time // of its last lease message
	isUnstored    bool      // a lease connection has brought a pulse since the last flush
}

// progress implements wire.Progress for one connection.
type progress struct {
	*admission
}

func (p progress) Own() uint64 {
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	if p.gate.shown == nil {
		return 0
	}
	return p.gate.shown[len(p.gate.shown)-1].Pulse
}

func (p progress) Note(pulse uint64) error {
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	if p.ctx.Err() != nil {
		return fmt.Errorf("this host is refused, or another run has superseded that of %s", p.name)
	}
	if known := p.gate.clusters[p.cluster][p.name]; pulse > known.Run.Pulse {
		known.Run.Pulse, p.isUnstored = pulse, true
		p.gate.note(p.cluster, p.name, known)
	}
	p.heardAt = time.Now()
	return nil
}
