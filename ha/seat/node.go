package seat

import (
	"fmt"
	"maps"
	"slices"

	"vmctl/ha"
)

// Setup is the stored state of a host. The first four fields are those of ha.LeaseCoreSetup.
type Setup struct {
	Self            ha.NodeID
	AgentStartCount uint64
	Timing          ha.LeaseTiming
	Start           ha.Time
	Pairs           map[ha.NodeID]StoredPair // by partner
	Floors          map[string]uint64        // by UUID
}

// StoredPair is the stored state of one lease core.
type StoredPair struct {
	Cluster ha.ClusterConfig
	Records []ha.GuestRecord
}

// Action is an action of the core for one partner.
type Action struct {
	Partner ha.NodeID
	Action  ha.Action
}

// Output is the result of a step. The caller stores Writes and Floors in one transaction. If that fails, its next
// call is PersistFailed. Otherwise it handles Ended, and then Actions in order.
type Output struct {
	Writes []Action
	// Floors records that all of a guest's seats below a number have ended.
	Floors []ID
	// Ended lists seats that have ceased to be current. The caller kills the guest's QEMU, and never resumes from
	// its replica. A seat that this host has itself replaced is not listed, because its QEMU continues.
	Ended []ID
	// Actions affect a guest's QEMU or replica only on behalf of its current seat.
	Actions []Action
}

// Node holds the lease cores of one host. It is not safe for concurrent use.
type Node struct {
	setup  Setup
	cores  map[ha.NodeID]*ha.LeaseCore
	guests map[string]history

	last     Output             // of the previous step
	before   map[string]history // the guests that the previous step has changed
	unsynced []ha.NodeID        // the cores whose last transaction has failed

	mutant mutant
}

// NewNode returns the state machine of a host.
func NewNode(setup Setup) (*Node, error) {
	n := &Node{setup: setup, cores: map[ha.NodeID]*ha.LeaseCore{}, guests: map[string]history{}, before: map[string]history{}}
	n.setup.Pairs, n.setup.Floors = nil, nil
	for uuid, floor := range setup.Floors {
		n.guests[uuid] = history{floor: floor}
	}
	for partner, stored := range setup.Pairs {
		if err := n.addCore(setup.Start, partner, stored); err != nil {
			return nil, err
		}
		for _, record := range stored.Records {
			id := Of(record.Guest)
			n.guests[id.UUID] = n.guests[id.UUID].with(Seat{id, partner, record})
		}
	}
	return n, nil
}

// AddPair creates the core for a partner, unless there is one. The pair has no third vote until ha.SetCluster, or a
// heartbeat of the partner, names one.
func (n *Node) AddPair(now ha.Time, partner ha.NodeID) error {
	if n.cores[partner] != nil {
		return nil
	}
	return n.addCore(now, partner, StoredPair{})
}

func (n *Node) addCore(now ha.Time, partner ha.NodeID, stored StoredPair) error {
	self := n.setup.Self
	if stored.Cluster == (ha.ClusterConfig{}) {
		stored.Cluster = ha.ClusterConfig{Nodes: [2]ha.NodeID{min(self, partner), max(self, partner)}, Mode: ha.ModeNone}
	}
	if partner == "" || partner == self || !slices.Contains(stored.Cluster.Nodes[:], partner) {
		return fmt.Errorf("add the pair %v on %s: %q is not its other node", stored.Cluster.Nodes, self, partner)
	}
	core, err := ha.NewLeaseCore(ha.LeaseCoreSetup{
		Self: self, AgentStartCount: n.setup.AgentStartCount, Timing: n.setup.Timing, Start: now, Cluster: stored.Cluster, Records: stored.Records,
	})
	if err == nil {
		n.cores[partner] = core
	}
	return err
}

// Partners returns the sorted partners. The core of each needs its own ha.Tick events.
func (n *Node) Partners() []ha.NodeID { return slices.Sorted(maps.Keys(n.cores)) }

// Core returns the core for a partner, or nil. The caller may only query it.
func (n *Node) Core(partner ha.NodeID) *ha.LeaseCore { return n.cores[partner] }

// Step passes an event to the core for a partner, if there is one. It refuses ha.Promote; see Node.Promote.
func (n *Node) Step(now ha.Time, partner ha.NodeID, event ha.Event) Output {
	if request, ok := event.(ha.Promote); ok {
		return refusal(partner, request, "the other hosts were not asked about the guest")
	}
	if e, ok := event.(ha.Received); ok {
		if m, ok := e.Message.(ha.Heartbeat); ok && len(m.Ceded) > 0 { // the two standbys need not be a pair
			return n.inherit(now, m)
		}
	}
	if n.cores[partner] == nil {
		return Output{}
	}
	if _, ok := event.(ha.Tick); ok {
		out, hasSucceeded := n.succeed(now, partner)
		if !hasSucceeded {
			out = n.step(now, input{partner, event})
			out.Actions = append(out.Actions, n.relay(partner)...)
		}
		return out
	}
	return n.step(now, input{partner, event})
}

type input struct {
	partner ha.NodeID
	event   ha.Event
}

// step gives each core at most one event, because a core can undo only one.
func (n *Node) step(now ha.Time, inputs ...input) Output {
	clear(n.before)
	return n.finishStep(now, inputs)
}

// finishStep is like step, but includes the changes that the caller has made to the histories.
func (n *Node) finishStep(now ha.Time, inputs []input) (out Output) {
	// A failed transaction may have reached the disk, so its cores must also correct it together.
	for _, partner := range n.unsynced {
		if !slices.ContainsFunc(inputs, func(in input) bool { return in.partner == partner }) && n.mutant != mutantRepairSeparately {
			inputs = append(inputs, input{partner, ha.Tick{}})
		}
	}
	n.unsynced = nil
	for _, in := range inputs {
		for _, action := range n.cores[in.partner].Step(now, n.screen(in.event)) {
			if n.trackWrite(in.partner, action) {
				out.Writes = append(out.Writes, Action{in.partner, action})
			} else {
				out.Actions = append(out.Actions, Action{in.partner, action})
			}
		}
	}
	n.last = out
	out.Floors, out.Ended = n.changes()
	out.Actions = n.withoutSuperseded(out.Actions)
	return out
}

// PersistFailed undoes the previous step, and returns the actions to execute instead of that step's.
func (n *Node) PersistFailed(now ha.Time, reason string) (actions []Action) {
	maps.Copy(n.guests, n.before)
	for _, write := range n.last.Writes {
		if slices.Contains(n.unsynced, write.Partner) {
			continue
		}
		n.unsynced = append(n.unsynced, write.Partner)
		for _, action := range n.cores[write.Partner].Step(now, ha.PersistFailed{Err: reason}) {
			actions = append(actions, Action{write.Partner, action})
		}
	}
	// A core without writes has nothing to undo. Its messages are dropped, because they may rely on a floor.
	for _, a := range n.last.Actions {
		if _, isSend := a.Action.(ha.Send); !isSend && !slices.Contains(n.unsynced, a.Partner) {
			actions = append(actions, a)
		}
	}
	n.last = Output{}
	return n.withoutSuperseded(actions)
}

// withoutSuperseded keeps an old seat from running or killing the QEMU, or deleting the replica, of a newer one.
func (n *Node) withoutSuperseded(actions []Action) []Action {
	return slices.DeleteFunc(slices.Clone(actions), func(a Action) bool {
		var guest ha.GuestID
		switch action := a.Action.(type) {
		case ha.RenewLease:
			guest = action.Guest
		case ha.TakeOver:
			guest = action.Guest
		case ha.GiveUpOwnership:
			guest = action.Guest
		case ha.GuestRemoved:
			guest = action.Guest
		case ha.ReplicaMarkedOutdated:
			guest = action.Guest
		case ha.ReplicaMarkedInSync:
			guest = action.Guest
		case ha.OutputMayOpen:
			guest = action.Guest
		default:
			return false
		}
		id := Of(guest)
		return id.Number < n.Newest(id.UUID) && n.mutant != mutantActionsByUUID
	})
}
