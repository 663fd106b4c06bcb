package sim

import (
	"slices"
	"time"

	"vmctl/ha"
)

// faultWeights is the relative frequency with which each kind of fault is drawn.
var faultWeights = []struct {
	kind FaultKind
	n    int
}{
	{CutLink, 10}, {CutOneWay, 8}, {Isolate, 8}, {CrashAgent, 10}, {PowerOff, 8}, {PauseAgent, 10},
	{Suspend, 4}, {LaggyLink, 5}, {NoisyLink, 4}, {DuplicateLink, 2}, {FailStore, 4}, {FullStore, 3}, {SlowStore, 3},
	{StaleClock, 3}, {ClockRate, 3}, {StopGuard, 4}, {KillQEMU, 3}, {StopGuest, 2}, {Unprotect, 3},
	{Switchover, 5}, {ReplaceGuest, 2}, {UnsafePromote, 3}, {FailFence, 4}, {LossyStore, 5}, {ClockJump, 5},
	{FailDisk, 5}, {FailDiskAndStore, 4}, {HangDisk, 5}, {HangBothDisks, 1}, {LoseUplink, 8}, {CutReplication, 4},
	{FalseSilence, 12}, {BypassGate, 8}, {Drill, 80},
}

// minFaults is the minimum number of faults in a run, unless Options sets a length or a script.
const minFaults = 20

// isLongEnough reports whether a schedule is complete.
func (w *world) isLongEnough(list []Fault, at time.Duration) bool {
	if w.opt.Length > 0 {
		return at >= w.opt.Length
	}
	return len(list) >= minFaults
}

// schedule returns random faults that are close enough in time to overlap with each other and with
// lease expiries.
func (w *world) schedule(changeModes bool) []Fault {
	var list []Fault
	at := 2 * time.Second
	steps := []time.Duration{0, 0, 0, 50 * time.Millisecond, 200 * time.Millisecond, 500 * time.Millisecond, w.timing.Lease,
		w.timing.Lease + w.timing.MaxGuestStopTime, w.timing.LeaseExpiryWait(), w.timing.LeaseExpiryWait() + w.timing.Heartbeat}
	for !w.isLongEnough(list, at) {
		if w.opt.FastFailover && (w.opt.OnlyFailoverRaces || w.chance(0.25)) {
			list = append(list, w.fastRace(at)...)
			at = list[len(list)-1].At + time.Second
			continue
		}
		if w.opt.SourceKeepsCopy && w.chance(0.08) {
			list = append(list, w.switchoverRace(at+2*time.Second)...)
			at += 2*time.Second + w.timing.LeaseExpiryWait()
			continue
		}
		if w.opt.OnlyFailoverRaces || w.chance(0.06) {
			list = append(list, w.drawRace(at)...)
			at += w.timing.LeaseExpiryWait()
			continue
		}
		list = append(list, w.draw(at, changeModes))
		if w.opt.ComponentFaults && w.chance(0.15) {
			at += maxComponentFault / 2 // without calm periods, the peer would rarely be eligible
		}
		at += steps[w.rng.IntN(len(steps))] + time.Duration(w.between(0, 300*time.Millisecond))
	}
	return list
}

// isEnabled reports whether a kind of fault may occur in this run.
func (w *world) isEnabled(k FaultKind) bool {
	switch {
	case w.opt.FaultKinds != nil:
		return slices.Contains(w.opt.FaultKinds, k)
	case slices.Contains(componentFaults, k):
		return w.opt.ComponentFaults
	case slices.Contains(fastFailoverFaults, k):
		return w.opt.FastFailover
	case k == LossyStore:
		return w.opt.InjectedViolations.LossyStore
	case k == ClockJump:
		return w.opt.InjectedViolations.JumpingClock
	case k == FailFence:
		return w.opt.Mode == ha.ModeFence || w.opt.Storage == SharedDirectory
	case k == Unprotect:
		return !w.falseConfirm
	}
	return k != Drill
}

func (w *world) draw(at time.Duration, changeModes bool) Fault {
	total := 0
	for _, m := range faultWeights {
		if w.isEnabled(m.kind) {
			total += m.n
		}
	}
	f := Fault{At: at}
	n := w.rng.IntN(total)
	for _, m := range faultWeights {
		if !w.isEnabled(m.kind) {
			continue
		}
		if n < m.n {
			f.Kind = m.kind
			break
		}
		n -= m.n
	}
	if changeModes && w.chance(0.25) {
		f.Kind = []FaultKind{DropWitness, AddWitness, DropWitness, AddWitness, LoseWitness, SetFence, SetBias}[w.rng.IntN(7)]
	}
	voters := nodes + 1
	if changeModes {
		voters = nodes + witnesses
	}
	f.Where = w.rng.IntN(voters)
	f.Other = (f.Where + 1 + w.rng.IntN(voters-1)) % voters
	f.For = time.Duration(w.between(20*time.Millisecond, 5*time.Second))
	switch f.Kind {
	case LaggyLink, DuplicateLink:
		f.For = time.Duration(w.between(500*time.Millisecond, 6*time.Second))
	case DropWitness, AddWitness, LoseWitness, SetFence, SetBias:
		f.Where, f.Other = w.rng.IntN(nodes), nodes+w.rng.IntN(witnesses)
	case FailDisk, FailDiskAndStore, HangDisk, LoseUplink, CutReplication:
		f.Where, f.For = w.rng.IntN(nodes), time.Duration(w.between(20*time.Millisecond, maxComponentFault))
	case FailFence, FalseSilence:
		f.Where = w.rng.IntN(nodes)
	case StopGuard, KillQEMU, Drill:
		f.Where, f.Other = w.rng.IntN(nodes), w.rng.IntN(len(w.guests))
	case StopGuest, Unprotect, Switchover, ReplaceGuest, UnsafePromote, BypassGate:
		f.Other = w.rng.IntN(len(w.guests))
	}
	return f
}

// addPromotion adds a correct manual promotion to a schedule: one node is powered off and stays off
// until the faults end, and an operator promotes its guests on the other node.
func (w *world) addPromotion(faults []Fault) []Fault {
	last := faults[len(faults)-1].At
	return append(faults, Fault{
		At: last/3 + time.Duration(w.between(0, 2*last/3)), Kind: PowerOffAndPromote, Where: w.rng.IntN(nodes),
		For: time.Duration(w.between(2*time.Second, 5*time.Second)),
	})
}

// drawRace returns faults that provoke a race around a failover. The basic race isolates one node
// until the other is about to take its guests over. It then reconnects the nodes while the failover
// request (Claim) is on its way to the witness, and sometimes restarts a node or the witness.
func (w *world) drawRace(at time.Duration) []Fault {
	a := w.rng.IntN(nodes)
	b, witness := 1-a, nodes
	window := w.timing.LeaseExpiryWait()
	switch w.rng.IntN(6) {
	case 0, 1:
		return w.restartRace(at, a, b, witness)
	case 2:
		return w.staleClaimRace(at, a, b, witness)
	case 3:
		return w.incarnationRace(at, a, b, witness)
	}
	reconnect := time.Duration(w.between(window-200*time.Millisecond, window+900*time.Millisecond))
	list := []Fault{
		{At: at, Kind: CutLink, Where: a, Other: witness, For: time.Duration(w.between(window, 3*window))},
		{At: at, Kind: CutLink, Where: a, Other: b, For: reconnect},
	}
	if w.chance(0.7) {
		lag := time.Duration(w.between(100*time.Millisecond, 2*time.Second))
		from, to := b, witness
		if w.chance(0.5) {
			from, to = to, from
		}
		list = append(list, Fault{At: at + reconnect - time.Duration(w.between(0, time.Second)), Kind: LaggyLink, Where: from, Other: to, For: lag})
	}
	if w.chance(0.5) {
		list = append(list, Fault{At: at, Kind: StaleClock, Where: []int{b, witness}[w.rng.IntN(2)], For: 2 * window})
	}
	if w.chance(0.5) {
		list = append(list, Fault{
			At: at + reconnect + time.Duration(w.between(-300*time.Millisecond, 900*time.Millisecond)), Kind: CrashAgent,
			Where: []int{a, b, witness}[w.rng.IntN(3)], For: time.Duration(w.between(time.Millisecond, 500*time.Millisecond)),
		})
	}
	return list
}

// switchoverRace returns a switchover, and faults that hit while it is announced or just afterwards.
func (w *world) switchoverRace(at time.Duration) []Fault {
	list := []Fault{{At: at, Kind: Switchover, Other: w.rng.IntN(len(w.guests))}}
	for range 1 + w.rng.IntN(2) {
		node, within := w.rng.IntN(nodes), []time.Duration{time.Millisecond, 5 * time.Millisecond, 200 * time.Millisecond}[w.rng.IntN(3)]
		list = append(list, Fault{
			At: at + time.Duration(w.between(0, within)), Kind: []FaultKind{PowerOff, Isolate, CutLink, CrashAgent, PauseAgent, LaggyLink}[w.rng.IntN(6)],
			Where: node, Other: []int{1 - node, nodes}[w.rng.IntN(2)], For: time.Duration(w.between(time.Second, 3*w.timing.LeaseExpiryWait())),
		})
	}
	return list
}

// restartRace returns faults that test whether a restarted witness honours the leases that it
// granted before. The nodes are cut off from each other, so that only the witness renews the
// owner's lease. The witness then restarts and loses contact with the owner.
func (w *world) restartRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	return []Fault{
		{At: at, Kind: CutLink, Where: a, Other: b, For: 3 * window},
		{At: at + window, Kind: CutLink, Where: a, Other: witness, For: 2 * window},
		{At: at + window + time.Duration(w.between(0, 300*time.Millisecond)), Kind: CrashAgent, Where: witness, For: 10 * time.Millisecond},
	}
}

// staleClaimRace returns faults that test whether a refused failover request (Claim) stays refused.
// The owner reaches the witness just before the Claim, so the witness refuses it. A duplicate of
// the Claim arrives later, when only the standby renews the owner's lease.
func (w *world) staleClaimRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	reconnect := window + time.Duration(w.between(100*time.Millisecond, 500*time.Millisecond))
	again := reconnect + time.Duration(w.between(50*time.Millisecond, 500*time.Millisecond))
	list := []Fault{
		{At: at, Kind: CutLink, Where: a, Other: b, For: again},
		{At: at, Kind: CutLink, Where: a, Other: witness, For: reconnect - time.Duration(w.between(0, 200*time.Millisecond))},
		{At: at + window, Kind: DuplicateLink, Where: b, Other: witness, For: time.Duration(w.between(window, 3*window))},
		{At: at + again, Kind: CutLink, Where: a, Other: witness, For: 3 * window},
	}
	if w.chance(0.5) {
		list = append(list, Fault{At: at + again, Kind: CrashAgent, Where: witness, For: 10 * time.Millisecond})
	}
	return list
}

// incarnationRace returns faults that test whether an agent ignores acknowledgements meant for its
// predecessor. The owner's agent restarts twice while acknowledgements are delayed, so that two
// processes use the same heartbeat numbers. The owner is then isolated.
func (w *world) incarnationRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	second := at + time.Second + time.Duration(w.between(200*time.Millisecond, time.Second))
	return []Fault{
		{At: at, Kind: CutLink, Where: a, Other: witness, For: 4 * window},
		{At: at + 900*time.Millisecond, Kind: DuplicateLink, Where: b, Other: a, For: time.Duration(w.between(200*time.Millisecond, 2*time.Second))},
		{At: at + time.Second, Kind: CrashAgent, Where: a, For: 5 * time.Millisecond},
		{At: second, Kind: CrashAgent, Where: a, For: 5 * time.Millisecond},
		{At: second + time.Duration(w.between(0, time.Second)), Kind: CutLink, Where: a, Other: b, For: 2 * window},
	}
}
