package sim

import (
	"fmt"
	"time"

	"vmctl/ha"
)

// FaultKind is a kind of fault or operator action.
type FaultKind string

// Kinds of fault. In the comments below, Where, Other and For are the fields of Fault: a host, a
// second host or a guest, and a duration.
const (
	CutLink            FaultKind = "cut"      // cut the link between hosts Where and Other, both ways
	CutOneWay          FaultKind = "cut1"     // cut the link from Where to Other
	Isolate            FaultKind = "isolate"  // cut all links of host Where
	CrashAgent         FaultKind = "crash"    // crash the agent of Where; it restarts after For
	PowerOff           FaultKind = "power"    // power off host Where; it boots after For
	PauseAgent         FaultKind = "pause"    // stop the agent of Where, then continue it
	Suspend            FaultKind = "suspend"  // suspend host Where; its clock keeps running
	LaggyLink          FaultKind = "lag"      // delay messages from Where to Other by up to For
	DuplicateLink      FaultKind = "copy"     // duplicate messages from Where to Other, delayed by up to For
	NoisyLink          FaultKind = "noise"    // drop half and duplicate half of the messages from host Where to host Other
	FailStore          FaultKind = "store"    // the store of Where fails intermittently
	FullStore          FaultKind = "full"     // the disk of host Where is full, so neither lease records nor replicated data can be written
	SlowStore          FaultKind = "slow"     // the store of Where is slow
	StaleClock         FaultKind = "stale"    // the agent of host Where gets clock readings that are up to a tick old
	ClockRate          FaultKind = "rate"     // the clock of Where changes its rate, within the bound
	StopGuard          FaultKind = "guard"    // stop the guard of guest Other on node Where, then continue it
	KillQEMU           FaultKind = "qemu"     // kill QEMU (or equivalently the guard) of guest Other on node Where
	DropWitness        FaultKind = "none"     // node Where sets mode none
	AddWitness         FaultKind = "witness"  // node Where sets mode witness, with host Other
	SetFence           FaultKind = "fence"    // node Where sets mode fence
	SetBias            FaultKind = "bias"     // node Where sets mode bias
	SetLease           FaultKind = "length"   // node Where sets the lease length to For; 0 is the default
	FailFence          FaultKind = "device"   // the fencing device of node Where fails
	LoseWitness        FaultKind = "lost"     // the witness is powered off and stays off; a spare witness replaces it after For
	StopGuest          FaultKind = "stop"     // the user stops guest Other and starts it after For
	Unprotect          FaultKind = "level"    // the user sets guest Other's level to none, and back after For
	Switchover         FaultKind = "handover" // switch guest Other over to the peer
	ReplaceGuest       FaultKind = "replace"  // remove guest Other; create a new guest after For
	UnsafePromote      FaultKind = "tempt"    // promote guest Other while its owner may be alive
	PowerOffAndPromote FaultKind = "promote"  // node Where is powered off and stays off; after For, an operator promotes its guests on the peer

	// Faults that require Options.ComponentFaults. With shared storage, a node's disk is its access to
	// that storage.
	FailDisk         FaultKind = "eio"      // the disk of node Where returns errors
	FailDiskAndStore FaultKind = "rootdisk" // the disk of node Where returns errors, and its store fails with it
	HangDisk         FaultKind = "hang"     // the disk of node Where hangs
	HangBothDisks    FaultKind = "hang2"    // the disks of both nodes hang, as when a file server is down
	LoseUplink       FaultKind = "uplink"   // the guests' bridge on node Where loses its uplink
	CutReplication   FaultKind = "path"     // the replication path is cut, but heartbeats continue

	// Faults that require Options.FastFailover.
	FalseSilence FaultKind = "silence" // the prober of node Where reports that the peer's kernel is silent
	BypassGate   FaultKind = "bypass"  // the user wants the gate of guest Other open, as for a serial device

	// Drill has node Where withhold the renewals of guest Other. It occurs only if Options.FaultKinds lists it.
	Drill FaultKind = "drill"

	// Faults that the protocol does not claim to survive. They occur only if Options.InjectedViolations enables
	// them.
	LossyStore FaultKind = "lie"  // the store of Where loses its last writes on power loss
	ClockJump  FaultKind = "jump" // the clock of Where jumps forward by For
)

var componentFaults = []FaultKind{FailDisk, FailDiskAndStore, HangDisk, HangBothDisks, LoseUplink, CutReplication}

var fastFailoverFaults = []FaultKind{FalseSilence, BypassGate}

// Fault is one entry in a schedule. It begins at At and usually lasts For. Where is the index of a
// host, and Other is the index of a second host or of a guest, depending on Kind.
type Fault struct {
	At    time.Duration
	Kind  FaultKind
	Where int
	Other int
	For   time.Duration
}

func (f Fault) String() string {
	return fmt.Sprintf("%v %s %d %d for %v", f.At, f.Kind, f.Where, f.Other, f.For)
}

// inject starts a fault and schedules its end. A fault that has no target is skipped.
func (w *world) inject(f Fault) {
	w.logf("fault %v", f)
	if !w.applyFault(f) {
		w.logf("the fault does not apply")
		return
	}
	w.stats.Faults++
	if w.stats.Kinds == nil {
		w.stats.Kinds = map[FaultKind]int{}
	}
	w.stats.Kinds[f.Kind]++
}

func (w *world) applyFault(f Fault) bool {
	h := w.hosts[f.Where]
	end := func(undo func()) { w.after(int64(f.For), undo) }
	switch f.Kind {
	case CutLink:
		w.cut(f.Where, f.Other, 1)
		w.cut(f.Other, f.Where, 1)
		end(func() { w.cut(f.Where, f.Other, -1); w.cut(f.Other, f.Where, -1) })
	case CutOneWay:
		w.cut(f.Where, f.Other, 1)
		end(func() { w.cut(f.Where, f.Other, -1) })
	case Isolate:
		w.isolate(f.Where, 1)
		end(func() { w.isolate(f.Where, -1) })
	case LaggyLink:
		l := &w.net.links[f.Where][f.Other]
		l.slow, l.lag = 0.5, f.For
		end(func() { l.slow = 0 })
	case DuplicateLink:
		l := &w.net.links[f.Where][f.Other]
		l.duplicate, l.slow, l.lag = 1, 0.7, f.For
		end(func() { l.duplicate, l.slow = 0, 0 })
	case NoisyLink:
		l := &w.net.links[f.Where][f.Other]
		l.loss, l.duplicate = 0.5, 0.5
		end(func() { l.loss, l.duplicate = 0, 0 })
	case CrashAgent, PauseAgent, PowerOff, Suspend, StopGuard, KillQEMU:
		return w.applyProcessFault(f, h, end)
	case FailStore, FullStore, SlowStore, LossyStore, StaleClock, ClockRate, ClockJump, FailFence:
		w.applyHostFault(f, h, end)
	case FailDisk, FailDiskAndStore, HangDisk, HangBothDisks, LoseUplink, CutReplication:
		w.applyComponentFault(f, h, end)
	case Drill:
		h.drilled = w.guests[f.Other].id
		end(func() { h.drilled = "" })
	case FalseSilence:
		h.falseSilences++
		end(func() { h.falseSilences-- })
	case BypassGate:
		v := w.guests[f.Other]
		v.bypasses++
		end(func() { v.bypasses-- })
	default:
		return w.operate(f)
	}
	return true
}

// applyProcessFault applies a fault to a host's processes. It never stops a host's guard and agent
// at the same time, because only a hardware watchdog could then prevent split brain. The option
// InjectedViolations.GuardAndAgentStopped lifts that rule.
func (w *world) applyProcessFault(f Fault, h *host, end func(func())) bool {
	switch f.Kind {
	case PowerOff:
		h.powerOff()
		end(func() { h.powerOn(); h.startAgent() })
		return true
	case Suspend:
		return w.suspend(f)
	case StopGuard:
		return w.stopGuard(f)
	case KillQEMU:
		if !h.machine[f.Other].alive {
			return false
		}
		h.machine[f.Other] = machine{}
		return true
	}
	if h.guardStopped() && !w.opt.InjectedViolations.GuardAndAgentStopped {
		return false
	}
	if f.Kind == CrashAgent {
		h.stopAgent()
		end(h.startAgent)
		return true
	}
	h.paused++
	end(func() { h.paused--; w.logf("%s agent continues", h.id); h.drain() })
	return true
}

// applyHostFault applies a fault to a host's store, clock or fencing device.
func (w *world) applyHostFault(f Fault, h *host, end func(func())) {
	switch f.Kind {
	case FailStore:
		h.storeFaults++
		end(func() { h.storeFaults-- })
	case FullStore:
		h.full++
		end(func() { h.full-- })
	case FailFence:
		h.fenceFaults++
		end(func() { h.fenceFaults-- })
	case SlowStore:
		h.slow = 0.3
		end(func() { h.slow = 0 })
	case LossyStore:
		h.beginLossyStore()
		end(func() { h.rollback = nil })
	case StaleClock:
		h.stale++
		end(func() { h.stale-- })
	case ClockRate:
		h.setRate(w.drawRate())
	case ClockJump:
		h.offset += int64(f.For)
	}
}

func (w *world) cut(from, to, n int) { w.net.links[from][to].cut += n }

func (w *world) isolate(i, n int) {
	for j := range w.hosts {
		if j != i {
			w.cut(i, j, n)
			w.cut(j, i, n)
		}
	}
}

// fence executes the lease core's request to power off the other node.
func (h *host) fence(a ha.Fence) {
	w := h.w
	w.stats.Shots++
	if w.scripted != nil {
		w.scripted.fence(h, a)
		return
	}
	for _, target := range w.hosts[:nodes] {
		if target.id != a.Node {
			continue
		}
		h.cutPower(target, func(ok bool) {
			result := ha.Fenced{ID: a.ID, OK: ok}
			if !ok {
				result.Err = "no confirmation from the fencing device"
			}
			h.deliver(result)
		})
	}
}

// cutPower simulates the device that powers off the other host. The device answers once it has seen
// that the host is off or cannot be powered off. A device that reports failure may have cut the
// power anyway. The host boots again later, possibly before the answer arrives.
func (h *host) cutPower(target *host, answer func(ok bool)) {
	w, life := h.w, h.agentGen
	w.after(w.between(50*time.Millisecond, 2*time.Second), func() {
		failed := target.fenceFaults > 0 || !h.power
		if !failed || w.chance(0.3) && h.power {
			w.logf("%s is powered off by the fencing device", target.id)
			target.powerOff()
			w.after(w.between(200*time.Millisecond, 8*time.Second), func() { target.powerOn(); target.startAgent() })
		}
		w.after(w.between(0, time.Second), func() {
			if h.agentGen == life {
				answer(!failed)
			}
		})
	})
}
