package cluster

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/store"
)

// State is what a node tells the other of itself, with every comparison of
// records.
type State struct {
	Node        string `msgpack:"node"`
	Version     uint64 `msgpack:"version"` // rises with every change of the two below
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"` // it was shut down on purpose
}

// announced says what keeps the node from taking guests, or that it may be away
// at any moment; empty: nothing.
func (s State) announced() string {
	switch {
	case s.Down && s.Maintenance:
		return s.Node + " is in maintenance and was shut down"
	case s.Down:
		return s.Node + " was shut down"
	case s.Maintenance:
		return s.Node + " is in maintenance"
	}
	return ""
}

// remedy is how that ends.
func (s State) remedy() string {
	switch off := "`vmctl node maintenance off` on " + s.Node; {
	case s.Down && s.Maintenance:
		return "start its agent, then use " + off
	case s.Down:
		return "start its agent"
	default:
		return "use " + off
	}
}

// Peer tells a peer that is away because someone wanted it from one that
// failed. Nothing here decides about guests: leases do.
type Peer struct {
	db      *store.DB
	alarms  *events.Alarms
	journal *events.Journal
	log     *slog.Logger

	storing sync.Mutex // held while the peer's word is taken

	mu    sync.Mutex
	state State
	lost  bool   // the lease core does not hear it
	text  string // of the core
	away  bool   // lost, and that was announced
	kept  map[string][]records.Kept
}

// NewPeer knows nothing of the peer before Load.
func NewPeer(db *store.DB, journal *events.Journal, alarms *events.Alarms, log *slog.Logger) *Peer {
	return &Peer{db: db, alarms: alarms, journal: journal, log: log}
}

// HeardKept takes what the peer says of the disks that it keeps.
func (p *Peer) HeardKept(kept map[string][]records.Kept) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.kept = kept
}

// KeptOf is what the peer said last of a guest's kept disks.
func (p *Peer) KeptOf(guest string) (node string, list []records.Kept) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.Node, p.kept[guest]
}

// Load reads what the peer said last, perhaps to an earlier agent.
func (p *Peer) Load(name string) error {
	err := p.db.View(func(tx *store.Tx) error {
		row, err := peerTable.Get(tx, name)
		p.state = row.Value
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("load what the peer said of itself: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reduced() // whether the peer is silent is not known yet
	return nil
}

// Forget is called when the peer is another node, or the same made anew.
func (p *Peer) Forget(name string) error {
	p.storing.Lock()
	defer p.storing.Unlock()
	p.mu.Lock()
	p.state, p.kept = State{}, nil
	p.judge()
	p.mu.Unlock()
	return p.db.Update(func(tx *store.Tx) error { return peerTable.Remove(tx, name) })
}

// Heard takes what the peer says of itself. It may come late.
func (p *Peer) Heard(state State) {
	p.storing.Lock()
	defer p.storing.Unlock()
	if state.Version <= p.state.Version && state.Node == p.state.Node {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.judge() // an earlier agent may have left the alarm that the peer is silent
		return
	}
	err := p.db.Update(func(tx *store.Tx) error {
		_, err := peerTable.Put(tx, state.Node, state)
		return err
	})
	if err != nil {
		p.log.Error("what the peer said of itself is not stored", "error", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.state = state
	p.judge()
}

// Silent is the lease core's word on whether the peer is heard.
func (p *Peer) Silent(lost bool, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lost, p.text = lost, text
	p.judge()
}

// judge raises and ends the alarms about the peer. The lock must be held.
func (p *Peer) judge() {
	state := p.state.announced()
	// A node that comes back says so before its heartbeats are heard, perhaps:
	// it stays expected until then.
	away := p.lost && (state != "" || p.away)
	if away != p.away {
		p.away = away
		if away {
			p.journal.Record(events.Info, "peer-away", "", fmt.Sprintf("%s, as planned: %s", p.text, state))
		} else {
			p.journal.Record(events.Info, "peer-back", "", "the peer answers again")
		}
	}
	p.alarms.Set(string(ha.AlarmPeer), "", p.lost && !away, p.text)
	p.reduced()
}

// reduced raises and ends the alarms that the peer announced. The lock must be
// held.
func (p *Peer) reduced() {
	state := p.state.announced()
	p.alarms.Set("peer-off", "", p.state.Down && !p.state.Maintenance, "protection is reduced: "+state+" on purpose")
	p.alarms.Set("peer-maintenance", "", p.state.Maintenance, "protection is reduced: "+state)
}

// Announced is what the peer said of itself that lasts, for people.
func (p *Peer) Announced() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.announced()
}

// Refusal is why the peer is no target for a guest; nil: it is one. While it is
// up it takes over all the same when this node dies, for nobody else could.
func (p *Peer) Refusal() error {
	p.mu.Lock()
	state := p.state
	p.mu.Unlock()
	if state.announced() == "" {
		return nil
	}
	return fmt.Errorf("the peer does not accept guests: %s (%s)", state.announced(), state.remedy())
}

// Word is the state of a member for people and programs.
func (p *Peer) Word() api.MemberState {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.state.Down:
		return api.MemberDown
	case p.state.Maintenance:
		return api.MemberMaintenance
	}
	return api.MemberInService
}
