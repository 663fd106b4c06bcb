package seat

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"vmctl/ha"
)

// The simulated agent can break these rules, which bind the caller of a Node.
const (
	mutantTwoTransactions  mutant = "store a change of pair in two transactions"
	mutantDropTombstones   mutant = "let a heartbeat delete a third vote's tombstone"
	mutantSweepEarly       mutant = "forget a seat that only one host has left"
	mutantVoterReinstalled mutant = "reuse a third vote's ID without its records"
	mutantWritesAfterSeed  mutant = "complete writes with the old standby after the seed"
)

const (
	hostCount = 4
	tick      = ha.Time(250 * time.Millisecond)
	seconds   = 4 // ticks
)

var timing = ha.LeaseTiming{
	Lease: 2 * time.Second, MaxGuestStopTime: 300 * time.Millisecond, Tick: time.Duration(tick), Heartbeat: 400 * time.Millisecond,
	StartupPeerWait: 10 * time.Second, DriftPPM: 50_000,
}

type records = map[ha.GuestID]ha.GuestRecord

// storeFault is what happens to a host's transactions.
type storeFault int

const (
	storeWorks storeFault = iota
	storeFails
	storeFailsAfterWrite
	crashBeforeWrite
	crashAfterWrite
)

type host struct {
	index       int
	name, voter ha.NodeID
	driftPPM    ha.Time
	powered     bool
	node        *Node // nil without an agent
	boot        uint64
	heldOff     bool         // an operator keeps the host off while the faults last
	lost        bool         // the host never returns
	storeFaults []storeFault // for the next transactions
	faultChange bool         // storeFaults wait for a change of pair

	clusters  [hostCount]ha.ClusterConfig // stored, by partner
	records   [hostCount]records
	floors    map[string]uint64
	votes     [hostCount * hostCount]records // stored, by pair
	witnesses [hostCount * hostCount]*ha.Witness
	guests    map[string]*localGuest
}

// localGuest is a guest's QEMU and disk on one host. Like the agent's files, it is found by UUID.
type localGuest struct {
	alive     bool
	epoch     uint64
	deadline  ha.Time
	writes    int  // the number of the last write on the disk
	mirroring bool // a write needs the standby
	gated     bool // all output waits for the standby
	replicaOf ha.GuestID
	replicaAt uint64 // epoch
	goal      Goal
	// After a seed for the next seat, no write is mirrored in the seat heldIn. Writes wait until the tick heldUntil.
	heldIn    ha.GuestID
	heldUntil int
}

type guest struct {
	uuid         string
	acknowledged int
	reserved     uint64 // in the registry
	everReserved uint64 // not affected by a registry that is set back
	promotedAt   uint64 // an operator has accepted the loss of writes at this epoch
	left         uint64 // owners have left all seats below this number
	fastEpoch    uint64 // the last epoch that began with a fast failover
	removing     bool
	removed      bool
}

type packet struct {
	due, from, to, pair int
	toVoter             bool
	message             ha.Message
}

type world struct {
	*rand.Rand
	mutant       mutant
	level        ha.ProtectionLevel
	ticks        int
	hosts        [hostCount]*host
	guests       []*guest
	cut          [hostCount][hostCount]bool
	delay        [hostCount][hostCount]int
	lossy        bool
	cedes        bool // an owner seeds the next standby and cedes its seat, if it can
	votersDeaf   bool
	registryDown bool
	packets      []packet
	violation    string
	counts       map[string]int
	trace        func(format string, args ...any)
}

func pairOf(a, b *host) int { return min(a.index, b.index)*hostCount + max(a.index, b.index) }

func (w *world) host(id ha.NodeID) *host  { return w.hosts[id[1]-'0'] }
func (w *world) guest(uuid string) *guest { return w.guests[uuid[1]-'0'] }
func (w *world) connected(a, b *host) bool {
	return b.node != nil && !w.cut[a.index][b.index] && !w.cut[b.index][a.index]
}

func (w *world) now(h *host) ha.Time {
	return ha.Time(w.ticks+1000*(h.index+1)) * (tick + tick/1e6*h.driftPPM)
}

func (w *world) require(holds bool, violation string) {
	if !holds {
		w.violation = cmp.Or(w.violation, violation)
	}
}

// newWorld returns a cluster in which guest i runs on host i, and has its replica on the next host.
func newWorld(seed uint64, guests int, m mutant) *world {
	return newWorldAt(ha.LevelRestart, seed, guests, m)
}

func newWorldAt(level ha.ProtectionLevel, seed uint64, guests int, m mutant) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 0)), mutant: m, level: level, counts: map[string]int{}}
	for i := range guests {
		w.guests = append(w.guests, &guest{uuid: fmt.Sprint("g", i)})
	}
	for i := range w.hosts {
		h := &host{
			index:  i,
			name:   ha.NodeID(fmt.Sprint("n", i)),
			voter:  ha.NodeID(fmt.Sprint("w", i)),
			floors: map[string]uint64{},
			guests: map[string]*localGuest{},
		}
		w.hosts[i], h.driftPPM = h, ha.Time(w.Int64N(2*timing.DriftPPM)-timing.DriftPPM)
		for j := range h.records {
			h.records[j] = records{}
		}
		for _, g := range w.guests {
			h.guests[g.uuid] = &localGuest{goal: Goal{UUID: g.uuid, Level: level}}
		}
	}
	for _, h := range w.hosts {
		w.start(h)
	}
	for i, g := range w.guests {
		w.addPair(w.hosts[i], w.hosts[i+1])
		w.step(w.hosts[i], w.hosts[i+1], ha.AddGuest{Record: ha.GuestRecord{Guest: ha.GuestID(g.uuid), Run: true}})
	}
	w.run(2 * seconds)
	return w
}

func (w *world) start(h *host) {
	if h.node != nil || h.heldOff {
		return
	}
	h.powered, h.boot = true, h.boot+1
	setup := Setup{Self: h.name, AgentStartCount: h.boot, Timing: timing, Start: w.now(h), Floors: h.floors, Pairs: map[ha.NodeID]StoredPair{}}
	for j, partner := range w.hosts {
		if h.clusters[j].Gen > 0 || len(h.records[j]) > 0 {
			setup.Pairs[partner.name] = StoredPair{h.clusters[j], slices.Collect(maps.Values(h.records[j]))}
		}
	}
	h.node, _ = NewNode(setup)
	h.node.mutant = w.mutant
	if clear(h.witnesses[:]); w.mutant == mutantVoterReinstalled {
		clear(h.votes[:])
	}
	for uuid, local := range h.guests {
		s, live := h.node.Current(uuid)
		local.alive, local.mirroring = local.alive && live && s.Record.Owner == h.name && s.Record.Epoch == local.epoch, true
	}
}

func (w *world) powerOff(h *host) {
	h.node, h.powered = nil, false
	for _, local := range h.guests {
		local.alive = false
	}
}

func (w *world) addPair(h, partner *host) {
	w.require(h.node.AddPair(w.now(h), partner.name) == nil, "a pair is refused")
}

func (w *world) setThirdVote(h, partner, voter *host) {
	if voter != h && voter != partner {
		w.step(h, partner, ha.SetCluster{Cluster: ha.ClusterConfig{
			Gen: h.clusters[partner.index].Gen + 1, By: h.name, Nodes: [2]ha.NodeID{h.name, partner.name}, Mode: ha.ModeWitness, Witness: voter.voter,
		}})
	}
}

func (w *world) step(h, partner *host, event ha.Event) {
	if h.node != nil {
		w.execute(h, h.node.Step(w.now(h), partner.name, event))
	}
}

func write(table records, action ha.Action) {
	switch a := action.(type) {
	case ha.PersistGuestRecord:
		table[a.Record.Guest] = a.Record
	case ha.EraseGuestRecord:
		delete(table, a.Guest)
	}
}

func (w *world) store(h *host, out Output) (fault storeFault) {
	isChange := slices.ContainsFunc(out.Writes, func(a Action) bool { return a.Partner != out.Writes[0].Partner })
	if len(out.Writes)+len(out.Floors) > 0 && len(h.storeFaults) > 0 && (isChange || !h.faultChange) {
		fault, h.storeFaults, h.faultChange = h.storeFaults[0], h.storeFaults[1:], false
		w.counts["store faults"]++
	}
	if fault == crashBeforeWrite && isChange && w.mutant == mutantTwoTransactions {
		out.Writes = out.Writes[1:]
	} else if fault == storeFails || fault == crashBeforeWrite {
		return fault
	}
	for _, a := range out.Writes {
		partner := w.host(a.Partner).index
		if write(h.records[partner], a.Action); w.trace != nil {
			w.trace("%d: %s stores %+v, fault %d", w.ticks, h.name, a, fault)
		}
		if config, ok := a.Action.(ha.PersistCluster); ok {
			h.clusters[partner] = config.Cluster
		}
	}
	for _, floor := range out.Floors {
		h.floors[floor.UUID] = max(h.floors[floor.UUID], floor.Number)
	}
	return fault
}

func (w *world) execute(h *host, out Output) {
	switch w.store(h, out) {
	case crashBeforeWrite, crashAfterWrite:
		h.node = nil
		return
	case storeFails, storeFailsAfterWrite:
		out = Output{Actions: h.node.PersistFailed(w.now(h), "I/O error")}
	}
	for _, id := range out.Ended {
		w.kill(h, id.UUID)
	}
	var answers []input
	for _, a := range out.Actions {
		if answer := w.act(h, a); answer != nil {
			answers = append(answers, input{a.Partner, answer})
		}
	}
	for _, answer := range answers {
		w.step(h, w.host(answer.partner), answer.event)
	}
}

func (w *world) kill(h *host, uuid string) {
	s, live := h.node.Current(uuid)
	local := h.guests[uuid]
	w.require(!local.alive || !live || s.Record.Owner != h.name || s.Record.Epoch != local.epoch, "the current QEMU is killed")
	local.alive = false
}

func (w *world) act(h *host, a Action) (answer ha.Event) {
	switch action := a.Action.(type) {
	case ha.Send:
		w.send(h, pairOf(h, w.host(a.Partner)), action)
	case ha.RenewLease:
		if local := h.guests[Of(action.Guest).UUID]; !local.alive {
			w.boot(h, Of(action.Guest), action.Epoch, action.Deadline)
		} else if action.Deadline > local.deadline || action.Arm != 0 {
			local.deadline = action.Deadline
		}
		if action.Arm != 0 {
			return ha.GuardEnforcesLease{Guest: action.Guest, EnforcementRequestID: action.Arm}
		}
	case ha.TakeOver:
		if w.counts["takeovers"]++; action.Fast {
			w.counts["fast failovers"]++
			w.guest(Of(action.Guest).UUID).fastEpoch = action.Epoch
		}
		w.boot(h, Of(action.Guest), action.Epoch, action.Deadline)
		return ha.TakeOverCompleted{Guest: action.Guest, Epoch: action.Epoch}
	case ha.GiveUpOwnership:
		w.kill(h, Of(action.Guest).UUID)
	case ha.GuestRemoved:
		_, live := h.node.Current(Of(action.Guest).UUID)
		w.require(!live, "the current replica is deleted")
	case ha.ReplicaMarkedOutdated:
		local := h.guests[Of(action.Guest).UUID]
		local.mirroring, local.heldIn = false, ""
		w.openGate(h, Of(action.Guest).UUID)
	case ha.OutputMayOpen:
		w.openGate(h, Of(action.Guest).UUID)
	}
	return nil
}

func (w *world) boot(h *host, id ID, epoch uint64, deadline ha.Time) {
	g, local := w.guest(id.UUID), h.guests[id.UUID]
	if epoch == g.promotedAt {
		g.acknowledged, g.left, g.promotedAt = local.writes, id.Number, 0
	}
	w.require(!g.removed, "a removed guest returns")
	w.require(id.Number >= g.left, "a guest runs in a seat that it has left")
	w.require(local.writes == g.acknowledged, "an acknowledged write is lost")
	local.alive, local.epoch, local.deadline, local.mirroring, local.gated, local.replicaOf = true, epoch, deadline, true, false, ""
	local.heldIn = ""
}

func (w *world) send(from *host, pair int, send ha.Send) {
	to := w.host(send.To)
	p := packet{w.ticks + w.delay[from.index][to.index], from.index, to.index, pair, send.To == to.voter, send.Message}
	if w.cut[p.from][p.to] || w.lossy && w.IntN(50) == 0 {
		return
	}
	if w.packets = append(w.packets, p); w.lossy && w.IntN(20) == 0 {
		p.due += w.IntN(12 * seconds)
		w.packets = append(w.packets, p)
	}
}

func (w *world) vote(h *host, pair int, event ha.Event) {
	if h.votes[pair] == nil {
		h.votes[pair] = records{}
	}
	if h.witnesses[pair] == nil {
		h.witnesses[pair], _ = ha.NewWitness(ha.WitnessSetup{Self: h.voter, StartCount: h.boot, Timing: timing, Start: w.now(h),
			Records: slices.Collect(maps.Values(h.votes[pair])), KeepTombstones: w.mutant != mutantDropTombstones})
	}
	for _, action := range h.witnesses[pair].Step(w.now(h), event) {
		write(h.votes[pair], action)
		if send, ok := action.(ha.Send); ok {
			w.send(h, pair, send)
		}
	}
}

func (w *world) deliver() {
	packets := w.packets
	w.packets = make([]packet, 0, len(packets))
	for _, p := range packets {
		switch h := w.hosts[p.to]; {
		case p.due > w.ticks:
			w.packets = append(w.packets, p)
		case h.node == nil || p.toVoter && w.votersDeaf:
		case p.toVoter:
			w.vote(h, p.pair, ha.Received{Message: p.message})
		default:
			partner := w.hosts[p.pair/hostCount+p.pair%hostCount-p.to]
			w.addPair(h, partner)
			w.step(h, partner, ha.Received{Message: p.message})
		}
	}
}

// sweep makes a third vote forget the seats that both hosts of their pair have retired.
func (w *world) sweep(h *host) {
	for pair, table := range h.votes {
		if len(table) == 0 {
			continue
		}
		a, b := w.hosts[pair/hostCount], w.hosts[pair%hostCount]
		for _, guest := range slices.Sorted(maps.Keys(table)) {
			id := Of(guest)
			retired := func(other *host) bool { return w.connected(h, other) && other.node.HasRetired(id) }
			hasEnded := table[guest].Gone || retired(a) || retired(b)
			for _, other := range []*host{a, b} {
				if hasEnded && w.connected(h, other) && !retired(other) {
					w.execute(other, other.node.Retire(w.now(other), id))
				}
			}
			if retired(a) && retired(b) || w.mutant == mutantSweepEarly && id.Number < w.guest(id.UUID).left {
				w.vote(h, pair, ha.ForgetGuest{Guest: guest})
			}
		}
	}
}

// runs assumes that the guard takes its full time to freeze a guest.
func (w *world) runs(h *host, g *guest) bool {
	local := h.guests[g.uuid]
	return local.alive && w.now(h)-ha.Time(timing.MaxGuestStopTime) < local.deadline
}

func (w *world) owned(h *host, g *guest) (s Seat, ok bool) {
	if h.node != nil {
		s, ok = h.node.Current(g.uuid)
	}
	return s, ok && s.Record.Owner == h.name
}

// replicate lets a running guest write once, and plays the replication engine.
func (w *world) replicate(h *host, g *guest, s Seat) {
	local, partner := h.guests[g.uuid], w.host(s.Partner)
	replica, reachable := partner.guests[g.uuid], w.connected(h, partner)
	if reachable {
		theirs, live := partner.node.Current(g.uuid)
		reachable = live && theirs.ID == s.ID && theirs.Record.Epoch == s.Record.Epoch
	}
	if local.heldIn == s.Record.Guest && w.mutant != mutantWritesAfterSeed {
		reachable = false
	}
	if !reachable && w.ticks < local.heldUntil {
		return
	}
	if reachable || !local.mirroring {
		g.acknowledged++
		local.writes = g.acknowledged
	}
	if reachable {
		w.require(!replica.alive, "a resync overwrites the disk of a QEMU")
		local.mirroring, replica.writes, replica.replicaOf, replica.replicaAt = true, local.writes, s.Record.Guest, s.Record.Epoch
	}
	if reachable && s.Record.Outdated || !reachable && local.mirroring {
		w.step(h, partner, ha.ReplicaState{Guest: s.Record.Guest, Epoch: s.Record.Epoch, InSync: reachable})
	}
	w.serveGate(h, s, reachable)
}

func (w *world) reconcile(h *host, g *guest) {
	local := h.guests[g.uuid]
	s, live := h.node.Current(g.uuid)
	switch {
	case !live:
	case s.Record.Owner != h.name:
		w.step(h, w.host(s.Partner), ha.StandbyReplicaReport{Guest: s.Record.Guest, Ready: local.replicaOf == s.Record.Guest, Epoch: local.replicaAt})
	default:
		if w.runs(h, g) {
			w.replicate(h, g, s)
		}
		if h.node != nil && !w.cede(h, g) {
			w.execute(h, h.node.Advance(w.now(h), local.goal))
		}
		if next, ok := w.owned(h, g); ok && next.ID != s.ID {
			w.counts["changes of pair"]++
			g.left = max(g.left, next.ID.Number)
		}
	}
}

// cede completes a seed on the guest's next standby and cedes the seat. It reports whether it has tried.
func (w *world) cede(h *host, g *guest) bool {
	local := h.guests[g.uuid]
	s, ok := w.owned(h, g)
	if !w.cedes || !ok || !w.runs(h, g) || !local.mirroring || s.Record.Outdated || local.heldIn == s.Record.Guest || !h.node.isMove(s, local.goal) {
		return false
	}
	next := w.host(local.goal.Partner)
	if !w.connected(h, next) {
		return false
	}
	if _, isSeated := next.node.Current(g.uuid); isSeated {
		return false
	}
	seed := next.guests[g.uuid]
	seed.writes, seed.replicaOf, seed.replicaAt = local.writes, s.ID.Next().Guest(), s.Record.Epoch
	local.heldIn, local.heldUntil = s.Record.Guest, w.ticks+seconds
	w.counts["seeds"]++
	w.execute(h, h.node.Cede(w.now(h), local.goal))
	return true
}

func (w *world) run(ticks int) {
	for ; ticks > 0 && w.violation == ""; ticks-- {
		w.ticks++
		for _, h := range w.hosts {
			w.runAgent(h)
		}
		w.deliver()
		w.deliver()
		for _, g := range w.guests {
			copies, known := 0, false
			for _, h := range w.hosts {
				if w.runs(h, g) && w.isMute(h, g) {
					w.counts["mute copies"]++
				} else if w.runs(h, g) {
					copies++
				}
				known = known || !g.removing || h.node == nil || len(h.node.guests[g.uuid].seats) > 0
			}
			g.removed = g.removed || !known
			w.require(copies <= 1, "a guest runs twice")
		}
	}
}

func (w *world) runAgent(h *host) {
	if h.node == nil {
		return
	}
	if w.ticks%seconds == 0 {
		w.sweep(h)
	}
	for _, name := range h.node.Partners() {
		partner := w.host(name)
		for i := hostCount - 1; i >= 0 && h.clusters[partner.index].Gen == 0; i-- {
			w.setThirdVote(h, partner, w.hosts[i])
		}
		if w.step(h, partner, ha.Tick{}); w.level == ha.LevelFT {
			w.probe(h, partner)
		}
	}
	for _, g := range w.guests {
		if h.node != nil {
			w.reconcile(h, g)
		}
	}
}

// settle ends all faults, and checks that every guest is protected and that no record of an old seat is left.
func (w *world) settle() (violation string) {
	clear(w.cut[:])
	clear(w.delay[:])
	w.lossy = false
	for _, h := range w.hosts {
		h.storeFaults = nil
		w.start(h)
	}
	if slices.ContainsFunc(w.hosts[:], func(h *host) bool { return h.heldOff }) {
		w.run(13 * seconds)
		// As in a two-node cluster, a former owner must hear of a promotion before its third vote renews its lease.
		w.votersDeaf = true
		for _, h := range w.hosts {
			h.heldOff = h.lost
			w.start(h)
		}
		w.run(seconds)
		w.votersDeaf = false
	}
	w.run(15 * seconds)
	if !slices.ContainsFunc(w.hosts[:], func(h *host) bool { return h.lost }) {
		w.counts["recoveries checked"]++
		for _, g := range w.guests {
			w.checkRecovered(g)
		}
	}
	return w.violation
}

func (w *world) checkRecovered(g *guest) {
	var current ha.GuestID
	for _, h := range w.hosts {
		if s, ok := w.owned(h, g); ok && w.runs(h, g) && s.Record.Arbiter != "" && !s.Record.Outdated {
			current = s.Record.Guest
		}
	}
	w.require(current != "" || g.removed, "a guest is not protected at the end")
	for _, h := range w.hosts {
		for _, table := range slices.Concat(h.records[:], h.votes[:]) {
			for guest := range table {
				w.require(guest == current || Of(guest).UUID != g.uuid, "the record of an old seat is left")
			}
		}
	}
}
