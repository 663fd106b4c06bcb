package cluster

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// NodeAdminState says whether a node is in maintenance or was shut down. Each node sends it to its
// peer with every sync.
type NodeAdminState struct {
	Node        string `msgpack:"node"`
	Version     uint64 `msgpack:"version"` // incremented when Maintenance or Down changes
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"` // the node was shut down deliberately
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

// PeerMonitor tracks whether the peer is in maintenance, shut down or unreachable, so that its alarms
// distinguish a planned absence from a failure. It makes no decisions about guests; the lease
// protocol does.
type PeerMonitor struct {
	db      *store.DB
	alarms  *events.Alarms
	journal *events.Journal
	log     *slog.Logger

	storeMu sync.Mutex // serializes updates of the stored state

	mu             sync.Mutex
	state          NodeAdminState
	lost           bool   // no lease protocol messages arrive from the peer
	lostText       string // text of the lease state machine's alarm about the unreachable peer
	plannedAbsence bool   // the peer is unreachable, and had announced maintenance or a shutdown
	diverged       map[string][]records.DivergedDisks
}

// NewPeerMonitor returns a monitor that knows nothing about the peer yet. Call Load to read the
// stored state.
func NewPeerMonitor(db *store.DB, journal *events.Journal, alarms *events.Alarms, log *slog.Logger) *PeerMonitor {
	return &PeerMonitor{db: db, alarms: alarms, journal: journal, log: log}
}

// SetDivergedDisks stores the peer's list of diverged disks: the copies of guests' disks that the
// peer set aside after failovers.
func (p *PeerMonitor) SetDivergedDisks(disksByGuest map[string][]records.DivergedDisks) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.diverged = disksByGuest
}

// DivergedDisks returns the peer's name and the diverged disks that it last reported for a guest.
func (p *PeerMonitor) DivergedDisks(guest string) (peerName string, list []records.DivergedDisks) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.Node, p.diverged[guest]
}

// Load reads the peer's last advertised state, which a previous agent may have stored.
func (p *PeerMonitor) Load(peerName string) error {
	err := p.db.View(func(tx *store.Tx) error {
		row, err := peerTable.Get(tx, peerName)
		p.state = row.Value
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("load the peer's last known state: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.updatePlannedAlarms() // leave the peer-lost alarm alone, because it is not yet known whether the peer is reachable
	return nil
}

// Forget drops the peer's state. It is called when the peer is replaced or reinstalled.
func (p *PeerMonitor) Forget(peerName string) error {
	p.storeMu.Lock()
	defer p.storeMu.Unlock()
	p.mu.Lock()
	p.state, p.diverged = NodeAdminState{}, nil
	p.updateAlarms()
	p.mu.Unlock()
	return p.db.Update(func(tx *store.Tx) error { return peerTable.DeleteIfExists(tx, peerName) })
}

// SetAdminState stores the peer's advertised state, unless a newer version is already known.
func (p *PeerMonitor) SetAdminState(state NodeAdminState) {
	p.storeMu.Lock()
	defer p.storeMu.Unlock()
	if state.Version <= p.state.Version && state.Node == p.state.Node {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.updateAlarms() // the state is not new, but the peer-lost alarm from before an agent restart may need clearing
		return
	}
	err := p.db.Update(func(tx *store.Tx) error {
		_, err := peerTable.Put(tx, state.Node, state)
		return err
	})
	if err != nil {
		p.log.Error("cannot store the peer's state", "error", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.state = state
	p.updateAlarms()
}

// SetContactLost records whether lease protocol messages from the peer have stopped arriving.
func (p *PeerMonitor) SetContactLost(lost bool, alarmText string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lost, p.lostText = lost, alarmText
	p.updateAlarms()
}

// updateAlarms raises and clears all alarms about the peer. The caller must hold p.mu.
func (p *PeerMonitor) updateAlarms() {
	state := p.state.describe()
	// A returning peer may advertise that it is back in service before its heartbeats arrive. Its
	// absence still counts as planned until they do.
	planned := p.lost && (state != "" || p.plannedAbsence)
	if planned != p.plannedAbsence {
		p.plannedAbsence = planned
		if planned {
			p.journal.Record(events.Info, "peer-away", "", fmt.Sprintf("%s, as planned: %s", p.lostText, state))
		} else {
			p.journal.Record(events.Info, "peer-back", "", "the peer answers again")
		}
	}
	p.alarms.RaiseOrClear(string(ha.AlarmPeerLost), "", p.lost && !planned, p.lostText)
	p.updatePlannedAlarms()
}

// updatePlannedAlarms raises and clears the alarms about the peer's maintenance or deliberate
// shutdown. The caller must hold p.mu.
func (p *PeerMonitor) updatePlannedAlarms() {
	state := p.state.describe()
	p.alarms.RaiseOrClear("peer-off", "", p.state.Down && !p.state.Maintenance, "protection is reduced: "+state+" on purpose")
	p.alarms.RaiseOrClear("peer-maintenance", "", p.state.Maintenance, "protection is reduced: "+state)
}

// DescribeMaintenanceOrShutdown describes the peer's maintenance or shutdown for display. It
// returns "" if the peer is in service.
func (p *PeerMonitor) DescribeMaintenanceOrShutdown() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.describe()
}

// CheckAcceptsGuests returns an error if guests may not be migrated to the peer, because it is in
// maintenance or shut down. This does not affect failover: a running peer still takes over if this
// node fails, because no other node could.
func (p *PeerMonitor) CheckAcceptsGuests() error {
	p.mu.Lock()
	state := p.state
	p.mu.Unlock()
	if state.describe() == "" {
		return nil
	}
	return fmt.Errorf("the peer does not accept guests: %s (%s)", state.describe(), state.remedy())
}

// MemberState returns whether the peer is in service, in maintenance or shut down, as it last
// announced.
func (p *PeerMonitor) MemberState() model.MemberState {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.state.Down:
		return model.MemberDown
	case p.state.Maintenance:
		return model.MemberMaintenance
	}
	return model.MemberInService
}
