package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	"vmctl/ha"
)

// modes lists each mode in proportion to how often it is drawn.
var modes = []ha.TiebreakerMode{
	ha.ModeWitness, ha.ModeWitness, ha.ModeWitness, ha.ModeWitness, ha.ModeWitness, ha.ModeWitness,
	ha.ModeFence, ha.ModeFence, ha.ModePreferredNode, ha.ModeNone,
}

func newWorld(opt Options) *world {
	w := &world{
		opt: opt, rng: rand.New(rand.NewPCG(opt.Seed, 0x9e3779b97f4a7c15)), timing: opt.Timing,
		removed: map[ha.GuestID]bool{},
	}
	if w.opt.Mode == "" {
		w.opt.Mode = modes[w.rng.IntN(len(modes))]
	}
	switch {
	case w.timing != ha.LeaseTiming{}:
	case opt.Script != nil:
		w.timing = ha.DefaultLeaseTiming()
	default:
		w.timing = w.drawTiming()
	}
	n := opt.Guests
	if n == 0 {
		n = 1 + w.rng.IntN(2)
	}
	for i, id := range []ha.NodeID{"node-a", "node-b", "witness-1", "witness-2"} {
		h := &host{
			w: w, index: i, id: id, power: true, records: map[ha.GuestID]ha.GuestRecord{}, machine: make([]machine, n),
			offset: w.between(time.Second, 1000*time.Second), ppm: w.drawRate(),
		}
		w.hosts = append(w.hosts, h)
	}
	c := w.newConfig(ha.ClusterConfig{Nodes: [2]ha.NodeID{"node-a", "node-b"}}, "node-a", w.opt.Mode, "witness-1")
	for _, h := range w.hosts {
		h.cluster = c
	}
	for i := range n {
		w.guests = append(w.guests, newVolume(w, i))
	}
	w.initNetwork()
	return w
}

// initNetwork sets the network's background rates of loss, duplication and delay.
func (w *world) initNetwork() {
	loss, twice, slow := 0.0, 0.0, 0.0
	if !w.opt.NoBackgroundPacketLoss && w.chance(0.5) {
		loss, twice, slow = w.rng.Float64()*0.1, w.rng.Float64()*0.2, w.rng.Float64()*0.1
	}
	for i := range w.net.links {
		for j := range w.net.links[i] {
			w.net.links[i][j] = link{loss: loss, duplicate: twice, slow: slow, lag: 3 * time.Second}
		}
	}
}

func (w *world) play() {
	for _, h := range w.hosts {
		h.startAgent()
	}
	for _, v := range w.guests {
		w.after(w.between(0, 500*time.Millisecond), func() { w.create(v) })
		w.after(w.between(0, 50*time.Millisecond), v.serve)
		if w.opt.StoppedGuests {
			w.after(int64(time.Second), v.useStoppedGuest)
		}
	}
	if w.opt.ComponentFaults {
		for _, h := range w.hosts[:nodes] {
			h.watchComponents()
		}
	}
	faults := w.plan()
	end := int64(w.opt.Length)
	for _, f := range faults {
		w.after(int64(f.At), func() { w.inject(f) })
		if w.opt.Length == 0 {
			end = max(end, int64(f.At+time.Second))
		}
	}
	w.until(end)
	w.topUpFaults()
	w.heal()
	w.awaitRecovery()
}

// topUpFaults injects more faults until the run has reached minFaults, because some scheduled
// faults find no target.
func (w *world) topUpFaults() {
	for w.fail == nil && w.opt.Script == nil && w.opt.Length == 0 && w.stats.Faults < minFaults {
		w.inject(w.draw(time.Duration(w.now), false))
		w.until(w.now + w.between(0, time.Second))
	}
}

// plan returns the fault schedule: the script, or a random schedule.
func (w *world) plan() []Fault {
	if w.opt.Script != nil {
		return w.opt.Script
	}
	changeModes := w.chance(0.25) && !w.opt.FalselyConfirmPeerOff
	w.falseConfirm = w.opt.FalselyConfirmPeerOff || !changeModes && w.opt.Mode == ha.ModeWitness && w.chance(0.2)
	faults := w.schedule(changeModes)
	if (w.opt.Mode == ha.ModeNone && w.chance(0.7)) || (!w.falseConfirm && !w.opt.OnlyFailoverRaces && w.chance(0.07)) {
		faults = w.addPromotion(faults)
	}
	if w.opt.VaryLease {
		faults = append(faults, w.drawLeaseChanges(faults[len(faults)-1].At)...)
	}
	return faults
}

// drawLeaseChanges returns random changes of the lease length. It uses a separate random source, so
// that a seed's other faults stay the same.
func (w *world) drawLeaseChanges(until time.Duration) (list []Fault) {
	rng := rand.New(rand.NewPCG(w.opt.Seed, 1))
	some := []time.Duration{0, ha.MinLease, time.Second, 3 * time.Second, 6 * time.Second}
	for at := time.Duration(0); at < until; {
		at += time.Duration(rng.Int64N(int64(4 * time.Second)))
		list = append(list, Fault{At: at, Kind: SetLease, Where: rng.IntN(nodes), For: some[rng.IntN(len(some))]})
	}
	return list
}

// heal ends every fault permanently. A node that an operator kept powered off returns last, and
// reaches the new owner before it reaches a witness. See "Manual promotion without the witness"
// under "Known limits" in ha/DESIGN.md.
func (w *world) heal() {
	if w.fail != nil {
		return
	}
	w.logf("all faults end")
	w.healed = true
	for i := range w.net.links {
		for j := range w.net.links[i] {
			w.net.links[i][j] = link{cut: -1 << 20}
		}
	}
	for _, h := range w.hosts {
		h.storeFaults, h.full, h.fenceFaults, h.stale = -1<<20, -1<<20, -1<<20, -1<<20
		h.diskErrors, h.diskHangs, h.uplinkFaults, h.pathFaults = -1<<20, -1<<20, -1<<20, -1<<20
		h.falseSilences = -1 << 20
		h.slow, h.paused, h.rollback = 0, 0, nil
		for i := range h.machine {
			h.machine[i].stopped = 0
		}
		if h.suspended > 0 {
			h.suspended = 1
			h.wake()
		}
		if h.keptOff && !h.isWitness() {
			w.rejoin(h)
			continue
		}
		h.keptOff = false
		h.powerOn()
		h.startAgent()
		h.drain()
	}
	for _, v := range w.guests {
		v.bypasses = -1 << 20
		w.setRun(v, v.wantRunning) // a promotion may have lost the user's latest start or stop
		w.setLevel(v, v.protectedLevel)
	}
}

func (w *world) rejoin(h *host) {
	cutWitnesses := func(n int) {
		for i := nodes; i < nodes+witnesses; i++ {
			w.cut(h.index, i, n)
			w.cut(i, h.index, n)
		}
	}
	cutWitnesses(1 << 21)
	w.after(int64(2*time.Second), func() {
		h.keptOff = false
		h.powerOn()
		h.startAgent()
	})
	w.after(int64(4*time.Second), func() { cutWitnesses(-1 << 21) })
}

// After the faults end, the simulation runs for at least minRecovery, so that delayed messages
// arrive, and the cluster must be healthy within maxRecovery. The slowest case is a failed fence
// operation: 10 s until the retry, 6.5 s of fence delay, 3 s for the device, and 8 s until the
// fenced host boots.
const (
	minRecovery = 5 * time.Second
	maxRecovery = 30 * time.Second
)

// awaitRecovery runs the simulation until the cluster is healthy, and reports a violation after
// maxRecovery.
func (w *world) awaitRecovery() {
	begin := w.now
	w.until(begin + int64(minRecovery))
	for w.fail == nil {
		problem := w.healthProblem()
		healing := time.Duration(w.now - begin)
		if problem == "" {
			w.stats.LongestHealing = healing
			return
		}
		if healing >= maxRecovery {
			w.violate("no recovery %v after the last fault: %s", healing, problem)
			return
		}
		w.until(w.now + int64(500*time.Millisecond))
	}
}

// healthProblem describes what is still wrong after the faults have ended, or returns "".
func (w *world) healthProblem() string {
	for _, v := range w.guests {
		if !v.exists {
			return fmt.Sprintf("%s was not created\n%s", v.id, w.dump())
		}
		n := 0
		for _, h := range w.hosts[:nodes] {
			if h.executes(v.index) {
				n++
			}
		}
		if v.wantRunning && n != 1 {
			return fmt.Sprintf("%s runs on %d nodes\n%s", v.id, n, w.dump())
		}
		if v.wantRunning && (!v.engine.attached || v.activeHost() == nil) {
			return fmt.Sprintf("the replica of %s is not in sync\n%s", v.id, w.dump())
		}
	}
	for _, v := range w.guests {
		if problem := v.fastFailoverProblem(); problem != "" {
			return problem
		}
	}
	if left := w.findOrphan(); left != "" {
		return left
	}
	a, b := w.hosts[0], w.hosts[1]
	if a.cluster != b.cluster {
		return fmt.Sprintf("the nodes disagree on the cluster configuration: %+v, %+v", a.cluster, b.cluster)
	}
	for _, h := range w.hosts[:nodes] {
		if h.core == nil {
			return fmt.Sprintf("the agent of %s is not running", h.id)
		}
		for _, a := range h.core.(*ha.LeaseCore).Status().Alarms {
			// Ignore removed guests: one removed while its owner was isolated may have failed over.
			if a.Guest == "" || w.volume(a.Guest) != nil {
				return fmt.Sprintf("%s has the alarm %v\n%s", h.id, a, w.dump())
			}
		}
	}
	return ""
}

func (w *world) dump() string {
	text := ""
	for _, h := range w.hosts {
		for _, v := range w.guests {
			text += fmt.Sprintf("  %s %+v machine %+v\n", h.id, h.records[v.id], h.machine[v.index])
		}
	}
	for _, v := range w.guests {
		text += fmt.Sprintf("  %s engine of %v %+v replicas %+v numbered %+v\n", v.id, v.engine.host.name(), v.engine, v.replica, v.numbered)
	}
	return text
}
