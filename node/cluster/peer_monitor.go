package cluster

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// NodeAdminState says whether a node is in maintenance or was shut down. Each node sends it to the
// others with every sync.
type NodeAdminState struct {
	Node        string `msgpack:"node"`
	Version     uint64 `msgpack:"version"` // incremented when Maintenance or Down changes
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"` // the node was shut down deliberately
	// DrainsReplicas asks the owners of the replicas on the node to move them.
	DrainsReplicas bool `msgpack:"drains_replicas,omitempty"`
}

// describe returns why the node accepts no guests and may go offline at any moment, or "" if it is
// in service.
func (s NodeAdminState) describe() string {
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
func (s NodeAdminState) remedy() string {
	switch off := "`vmctl node maintenance off` on " + s.Node; {
	case s.Down && s.Maintenance:
		return "start its agent, then use " + off
	case s.Down:
		return "start its agent"
	default:
		return "use " + off
	}
}

// PeerMonitor tracks whether each other node is in maintenance, shut down or unreachable, so that its
// alarms distinguish a planned absence from a failure. It makes no decisions about guests; the lease
// protocol does.
type PeerMonitor struct {
	db      *store.DB
	alarms  *events.Alarms
	journal *events.Journal
	log     *slog.Logger

	storeMu sync.Mutex // serializes updates of the stored state

	mu    sync.Mutex
	peers map[string]peerState
}

type peerState struct {
	NodeAdminState
	lost           bool   // no messages arrive from the node
	lostText       string // text of the alarm about the unreachable node
	plannedAbsence bool   // the node is unreachable, and had announced maintenance or a shutdown
	diverged       map[string][]records.DivergedDisks
}

// NewPeerMonitor returns a monitor that knows no node yet. Call Load to read the stored state.
func NewPeerMonitor(db *store.DB, journal *events.Journal, alarms *events.Alarms, log *slog.Logger) *PeerMonitor {
	return &PeerMonitor{db: db, alarms: alarms, journal: journal, log: log, peers: map[string]peerState{}}
}

func (p *PeerMonitor) get(node string) peerState {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.peers[node]
}

// update changes a node's state, and then raises and clears all alarms about other nodes.
func (p *PeerMonitor) update(node string, change func(*peerState)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	peer := p.peers[node]
	change(&peer)
	// A returning node may advertise that it is back in service before its heartbeats arrive. Its
	// absence still counts as planned until they do.
	planned := peer.lost && (peer.describe() != "" || peer.plannedAbsence)
	switch {
	case planned && !peer.plannedAbsence:
		p.journal.Record(events.Info, "peer-away", "", fmt.Sprintf("%s, as planned: %s", peer.lostText, peer.describe()))
	case !planned && peer.plannedAbsence:
		p.journal.Record(events.Info, "peer-back", "", node+" answers again")
	}
	peer.plannedAbsence = planned
	p.peers[node] = peer
	p.setAlarm(string(ha.AlarmPeerLost), "", func(s peerState) (bool, string) { return s.lost && !s.plannedAbsence, s.lostText })
	p.updatePlannedAlarms()
}

// setAlarm raises one alarm for all nodes to which it applies. The caller must hold p.mu.
func (p *PeerMonitor) setAlarm(kind, prefix string, applies func(peerState) (bool, string)) {
	var texts []string
	for _, node := range slices.Sorted(maps.Keys(p.peers)) {
		if on, text := applies(p.peers[node]); on {
			texts = append(texts, text)
		}
	}
	p.alarms.RaiseOrClear(kind, "", len(texts) > 0, prefix+strings.Join(texts, "; "))
}

// updatePlannedAlarms raises and clears the alarms about maintenance and deliberate shutdowns. The
// caller must hold p.mu.
func (p *PeerMonitor) updatePlannedAlarms() {
	const prefix = "protection is reduced: "
	p.setAlarm("peer-off", prefix, func(s peerState) (bool, string) { return s.Down && !s.Maintenance, s.describe() + " on purpose" })
	p.setAlarm("peer-maintenance", prefix, func(s peerState) (bool, string) { return s.Maintenance, s.describe() })
}

// setDivergedDisks stores a node's list of diverged disks: the copies of guests' disks that it set
// aside after failovers.
func (p *PeerMonitor) setDivergedDisks(node string, disksByGuest map[string][]records.DivergedDisks) {
	p.mu.Lock()
	defer p.mu.Unlock()
	peer := p.peers[node]
	peer.diverged = disksByGuest
	p.peers[node] = peer
}

// DivergedDisks returns the diverged disks that a node last reported for a guest.
func (p *PeerMonitor) DivergedDisks(node, guest string) []records.DivergedDisks {
	return p.get(node).diverged[guest]
}

// Load reads the last advertised state of the named nodes, which a previous agent may have stored.
func (p *PeerMonitor) Load(nodes ...string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, node := range nodes {
		err := p.db.View(func(tx *store.Tx) error {
			row, err := peerTable.Get(tx, node)
			p.peers[node] = peerState{NodeAdminState: row.Value}
			return err
		})
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return fmt.Errorf("load the last known state of node %s: %w", node, err)
		}
	}
	p.updatePlannedAlarms() // leave the peer-lost alarm alone, because it is not yet known who is reachable
	return nil
}

// Forget drops a node's state. It is called when the node is replaced, reinstalled or removed.
func (p *PeerMonitor) Forget(node string) error {
	p.storeMu.Lock()
	defer p.storeMu.Unlock()
	p.update(node, func(s *peerState) { s.NodeAdminState, s.diverged = NodeAdminState{}, nil })
	return p.db.Update(func(tx *store.Tx) error { return peerTable.DeleteIfExists(tx, node) })
}

// HasAdvertised reports whether a node has ever sent its state to this one.
func (p *PeerMonitor) HasAdvertised(node string) bool { return p.get(node).Node != "" }

// SetAdminState stores a node's advertised state, unless a newer version is already known.
func (p *PeerMonitor) SetAdminState(state NodeAdminState) {
	p.storeMu.Lock()
	defer p.storeMu.Unlock()
	if known := p.get(state.Node); state.Version <= known.Version && state.Node == known.Node {
		p.update(state.Node, func(*peerState) {}) // the state is not new, but the peer-lost alarm from before an agent restart may need clearing
		return
	}
	err := p.db.Update(func(tx *store.Tx) error {
		_, err := peerTable.Put(tx, state.Node, state)
		return err
	})
	if err != nil {
		p.log.Error("cannot store the state of another node", "node", state.Node, "error", err)
	}
	p.update(state.Node, func(s *peerState) { s.NodeAdminState = state })
}

// SetContactLost records whether messages from a node have stopped arriving.
func (p *PeerMonitor) SetContactLost(node string, lost bool, alarmText string) {
	p.update(node, func(s *peerState) { s.lost, s.lostText = lost, alarmText })
}

// ResetContacts forgets which nodes are unreachable. It is called when the lease core is replaced.
func (p *PeerMonitor) ResetContacts() {
	p.mu.Lock()
	nodes := slices.Collect(maps.Keys(p.peers))
	p.mu.Unlock()
	for _, node := range nodes {
		p.SetContactLost(node, false, "")
	}
}

// describeAbsence describes a node's maintenance or shutdown for display. It returns ""
// if the node is in service.
func (p *PeerMonitor) describeAbsence(node string) string {
	return p.get(node).describe()
}

// CheckAcceptsGuests returns an error if guests may not be migrated to a node, because it is in
// maintenance or shut down. This does not affect failover: a running node still takes over the guests
// whose replicas it has, because no other node could.
func (p *PeerMonitor) CheckAcceptsGuests(node string) error {
	state := p.get(node)
	if state.describe() == "" {
		return nil
	}
	return fmt.Errorf("node %s does not accept guests: %s (%s)", node, state.describe(), state.remedy())
}

// DrainsReplicas reports whether a node is in a maintenance for which it gives up its replicas.
func (p *PeerMonitor) DrainsReplicas(node string) bool {
	state := p.get(node)
	return state.Maintenance && state.DrainsReplicas
}

// MemberState returns whether a node is in service, in maintenance or shut down, as it last announced.
func (p *PeerMonitor) MemberState(node string) model.MemberState {
	switch state := p.get(node); {
	case state.Down:
		return model.MemberDown
	case state.Maintenance:
		return model.MemberMaintenance
	}
	return model.MemberInService
}
