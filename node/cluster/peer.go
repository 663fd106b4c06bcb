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

// NodeState is the administrative state that a node sends its peer with every sync.
type State struct {
	Node        string `msgpack:"node"`
	Version     uint64 `msgpack:"version"` // incremented when Maintenance or Down changes
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"` // the node was shut down deliberately
}

// describe returns why the node accepts no guests and may go offline at any moment, or "" if it is
// in service.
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

// remedy returns the instructions for putting the node back in service.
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

// Peer tracks the peer's state, to distinguish a planned absence from a failure. It makes no
// decisions about guests. Leases do that.
type Peer struct {
	db      *store.DB
	alarms  *events.Alarms
	journal *events.Journal
	log     *slog.Logger

	storing sync.Mutex // serializes updates of the stored state

	mu    sync.Mutex
	state State
	lost  bool   // the lease core receives nothing from the peer
	text  string // the lease core's description of the loss
	away  bool   // lost, and the peer had announced it
	kept  map[string][]records.Kept
}

// NewPeer returns a Peer without any state. Call Load to read the stored state.
func NewPeer(db *store.DB, journal *events.Journal, alarms *events.Alarms, log *slog.Logger) *Peer {
	return &Peer{db: db, alarms: alarms, journal: journal, log: log}
}

// SetDivergedDisks stores the diverged disks that the peer reports, by guest.
func (p *Peer) HeardKept(kept map[string][]records.Kept) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.kept = kept
}

// DivergedDisks returns the peer's name and the diverged disks that it last reported for a guest.
func (p *Peer) KeptOf(guest string) (node string, list []records.Kept) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.Node, p.kept[guest]
}

// Load reads the peer's last advertised state, which a previous agent may have stored.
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
	p.reduced() // whether the peer is reachable is not known yet
	return nil
}

// Forget drops the peer's state. It is called when the peer is replaced or reinstalled.
func (p *Peer) Forget(name string) error {
	p.storing.Lock()
	defer p.storing.Unlock()
	p.mu.Lock()
	p.state, p.kept = State{}, nil
	p.judge()
	p.mu.Unlock()
	return p.db.Update(func(tx *store.Tx) error { return peerTable.Remove(tx, name) })
}

// SetState stores the peer's advertised state, unless a newer version is already known.
func (p *Peer) Heard(state State) {
	p.storing.Lock()
	defer p.storing.Unlock()
	if state.Version <= p.state.Version && state.Node == p.state.Node {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.judge() // a previous agent may have left the peer-lost alarm raised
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

// SetLost records whether the lease core has lost contact with the peer.
func (p *Peer) Silent(lost bool, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lost, p.text = lost, text
	p.judge()
}

// updateAlarms raises and clears all alarms about the peer. The caller must hold p.mu.
func (p *Peer) judge() {
	state := p.state.announced()
	// A returning node may advertise that it is back before its heartbeats arrive. Its absence
	// counts as planned until they do.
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

// updatePlannedAlarms raises and clears the alarms about the peer's maintenance or deliberate
// shutdown. The caller must hold p.mu.
func (p *Peer) reduced() {
	state := p.state.announced()
	p.alarms.Set("peer-off", "", p.state.Down && !p.state.Maintenance, "protection is reduced: "+state+" on purpose")
	p.alarms.Set("peer-maintenance", "", p.state.Maintenance, "protection is reduced: "+state)
}

// DescribeState describes the peer's maintenance or shutdown for display. It returns "" if the peer
// is in service.
func (p *Peer) Announced() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.announced()
}

// CheckAcceptsGuests returns an error if guests may not be moved to the peer. A running peer still
// takes over if this node fails, because no other node could.
func (p *Peer) Refusal() error {
	p.mu.Lock()
	state := p.state
	p.mu.Unlock()
	if state.announced() == "" {
		return nil
	}
	return fmt.Errorf("the peer does not accept guests: %s (%s)", state.announced(), state.remedy())
}

// MemberState returns the peer's state as shown in the API.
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
