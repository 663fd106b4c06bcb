package sim

import (
	"fmt"
	"io"
	"math/rand/v2"
	"time"

	"vmctl/ha"
)

// Options describes one run of the fault simulator.
type Options struct {
	Seed                   uint64
	Guests                 int               // 0 means one or two, depending on the seed
	Length                 time.Duration     // how long faults are injected; 0 means until twenty have been injected
	Timing                 ha.LeaseTiming    // zero means the default with a Script, and random otherwise
	Log                    io.Writer         // nil disables logging
	Script                 []Fault           // nil means a random schedule
	Mode                   ha.TiebreakerMode // "" means a random mode
	NoBackgroundPacketLoss bool              // no background loss or delay
	OnlyFailoverRaces      bool              // inject only races around a failover
	FaultKinds             []FaultKind       // fault kinds to draw; nil means all
	// VaryLease changes the lease length repeatedly during the run.
	VaryLease bool
	// FalselyConfirmPeerOff has operators falsely confirm that the peer is off, for guests that run under
	// leases. If it is not set, the seed decides.
	FalselyConfirmPeerOff bool
	// ComponentFaults adds faults of disks, uplinks and the replication path, and the agents' reactions.
	ComponentFaults bool
	Storage         Storage
	// FastFailover gives the guests the protection level ft and a gate, and the nodes a prober.
	FastFailover bool
	// SourceKeepsCopy keeps the source of a switchover in sync, and adds races around switchovers.
	SourceKeepsCopy bool
	// StoppedGuests stops the guests often, and has their standbys ask for them meanwhile.
	StoppedGuests bool

	InjectedViolations InjectedProtocolViolations

	// OnNewLeaseCore and OnNewWitness are called with every newly created state machine of a node and of
	// a witness.
	OnNewLeaseCore func(*ha.LeaseCore)
	OnNewWitness   func(*ha.Witness)
}

// OptionsForSeed returns the standard options for a seed. The lease length changes for every fourth
// seed. In two of three seeds, the source of a switchover stays in sync.
func OptionsForSeed(seed uint64) Options {
	return Options{Seed: seed, VaryLease: seed%4 == 3, SourceKeepsCopy: seed%3 != 0}
}

// InjectedProtocolViolations selects assumptions of the lease protocol or the replication engine
// that a run violates, to prove that the simulator's checks can fail.
type InjectedProtocolViolations struct {
	NoGuard                   bool // the agent enforces deadlines, so a paused agent enforces none
	ForgetfulVoter            bool // a restarted witness has lost its records
	GuardAndAgentStopped      bool // a host's guard and agent may be stopped together
	LateGuard                 bool // after a suspension, the guest runs before its guard does
	LossyStore                bool // stores lose durable writes on power loss
	JumpingClock              bool // clocks jump forward independently
	TornCheckpoint            bool // a checkpoint is committed before it has fully arrived
	EarlyOutput               bool // output is released when a checkpoint is sent, not when it is acknowledged
	DisksNotRolledBack        bool // memory is restored, but the disks are not rolled back to match
	ReusedCheckpointNumber    bool // a checkpoint's number is not stored before use
	BootBeforeReplicaOutdated bool // a guest boots before its replica is marked outdated
	ResyncFromFailedDisk      bool // a disk that returns errors is copied to the replica
	QEMUSurvivesSwitchover    bool // a restarted agent announces a stored switchover without killing QEMU
	NoStorageFence            bool // a former owner is neither blocklisted nor powered off
	ReleaseWithoutDrain       bool // a former owner releases a shared disk with writes in flight
	BootWithoutDrain          bool // an owner boots a guest while writes of its previous QEMU are in flight
	InSyncDuringBoot          bool // the peer is marked in sync before QEMU has opened the shared disk
	BlocklistUnnamedClients   bool // a blocklist request hits the clients that exist when it arrives
	GatedBeforeCheckpoint     bool // a gate is reported as closed before a checkpoint from under it is committed
}

// world is the state of one run. Times are global nanoseconds unless they are called local.
type world struct {
	opt      Options
	rng      *rand.Rand
	timing   ha.LeaseTiming
	now      int64
	queue    eventQueue
	serial   uint64
	hosts    []*host // 0 and 1 are the nodes; the rest are witnesses
	net      network
	guests   []*volume
	attempts []createAttempt     // create attempts, by number
	orphans  []ha.GuestID        // guests of unconfirmed create attempts
	removed  map[ha.GuestID]bool // guests whose removal both nodes and the witness know of
	stats    Stats
	fail     error
	gen      uint64 // the latest cluster configuration generation
	healed   bool   // the faults have ended
	// falseConfirm is set if operators falsely confirm that the peer is off, for guests that run
	// under leases. Such a run never changes the mode or sets a guest's protection to none.
	falseConfirm bool

	lastGateRequest uint64

	scripted *scenarioHooks // set for a scenario, which has no randomness
}

// scenarioHooks are the callbacks with which a scenario observes the run and replaces random
// behaviour.
type scenarioHooks struct {
	onAction func(*host, ha.Action) // called before an action is executed
	takeOver func(*host, *volume, ha.TakeOver)
	fence    func(*host, ha.Fence)
}

const (
	nodes     = 2
	witnesses = 2
)

// Run simulates a cluster under one schedule of faults. The error is the first violation of an
// invariant.
func Run(options Options) (Stats, error) {
	w := newWorld(options)
	w.play()
	w.stats.Runs, w.stats.FewestFaults = 1, w.stats.Faults
	if w.fail != nil {
		return w.stats, fmt.Errorf("seed %d at %s: %w", options.Seed, stamp(w.now), w.fail)
	}
	return w.stats, nil
}

func stamp(t int64) string { return fmt.Sprintf("%9.4f", float64(t)/1e9) }

func (w *world) logf(format string, args ...any) {
	if w.opt.Log != nil {
		fmt.Fprintf(w.opt.Log, "%s "+format+"\n", append([]any{stamp(w.now)}, args...)...)
	}
}

func (w *world) violate(format string, args ...any) {
	if w.fail == nil {
		w.fail = fmt.Errorf(format, args...)
		w.logf("VIOLATION "+format, args...)
	}
}

// chance returns true with probability p. A scripted scenario has no randomness, so there it
// returns whether p exceeds one half.
func (w *world) chance(p float64) bool {
	if w.scripted != nil {
		return p > 0.5
	}
	return p > 0 && w.rng.Float64() < p
}

// between returns a random duration from lo to hi, in nanoseconds. A scripted scenario has no
// randomness, so there it returns hi.
func (w *world) between(lo, hi time.Duration) int64 {
	if w.scripted != nil {
		return int64(hi)
	}
	return int64(lo) + w.rng.Int64N(int64(hi-lo)+1)
}

func (w *world) after(d int64, run func()) {
	w.serial++
	w.queue.Push(queueEntry{At: w.now + d, Serial: w.serial, Run: run})
}

// until runs the queued events up to a time or to the first violation.
func (w *world) until(end int64) {
	for w.fail == nil && len(w.queue) > 0 && w.queue[0].At <= end {
		e := w.queue.Pop()
		w.now = e.At
		e.Run()
		w.check()
	}
	if w.fail == nil {
		w.now = max(w.now, end)
	}
}

// network connects every pair of hosts with two one-way links.
type network struct {
	links [nodes + witnesses][nodes + witnesses]link
}

type link struct {
	cut       int     // number of active faults that cut the link
	loss      float64 // probability of dropping a message
	duplicate float64 // probability of delivering a message twice
	slow      float64 // probability of a delay of up to lag
	lag       time.Duration
}

func (w *world) send(from, to *host, m ha.Message) {
	l := &w.net.links[from.index][to.index]
	if l.cut > 0 || w.chance(l.loss) {
		return
	}
	copies := 1
	if w.chance(l.duplicate) {
		copies = 2
	}
	for range copies {
		delay := w.between(100*time.Microsecond, 2*time.Millisecond)
		if w.chance(l.slow) {
			delay = w.between(0, l.lag)
		}
		w.after(delay, func() {
			if to.suspended > 0 && w.chance(0.5) {
				return
			}
			to.deliver(ha.Received{Message: m})
		})
	}
}

// linked reports whether both agents are running and data flows both ways between them.
func (w *world) linked(a, b *host) bool {
	return a.running() && b.running() &&
		w.net.links[a.index][b.index].cut <= 0 && w.net.links[b.index][a.index].cut <= 0
}

// eventQueue is a min-heap of scheduled events. Events at the same instant stay in insertion order.
// It does not use container/heap, which would allocate for every entry.
type eventQueue []queueEntry

// queueEntry is one scheduled event.
type queueEntry struct {
	At     int64
	Serial uint64
	Run    func()
}

func (q eventQueue) less(i, j int) bool {
	return q[i].At < q[j].At || (q[i].At == q[j].At && q[i].Serial < q[j].Serial)
}

// Push adds an entry.
func (q *eventQueue) Push(e queueEntry) {
	*q = append(*q, e)
	list := *q
	for i := len(list) - 1; i > 0; {
		up := (i - 1) / 2
		if !list.less(i, up) {
			return
		}
		list[i], list[up] = list[up], list[i]
		i = up
	}
}

// Pop removes and returns the earliest entry. The queue must not be empty.
func (q *eventQueue) Pop() queueEntry {
	list := *q
	first, last := list[0], len(list)-1
	list[0] = list[last]
	list[last].Run = nil
	list = list[:last]
	*q = list
	for i := 0; ; {
		down := 2*i + 1
		if down >= last {
			return first
		}
		if down+1 < last && list.less(down+1, down) {
			down++
		}
		if !list.less(down, i) {
			return first
		}
		list[i], list[down] = list[down], list[i]
		i = down
	}
}
