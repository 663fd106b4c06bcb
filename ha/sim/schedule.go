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
	{FalseSilence, 12}, {BypassGate, 8},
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
	return true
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
	case StopGuard, KillQEMU:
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
