package sim

import (
	"time"

	"vmctl/ha"
)

// useStoppedGuest simulates users who stop a guest often, change its disks meanwhile, and ask for it on the standby at any time.
func (v *volume) useStoppedGuest() {
	w := v.w
	if w.healed {
		return
	}
	w.after(w.between(50*time.Millisecond, 400*time.Millisecond), v.useStoppedGuest)
	if v.wantRunning && v.engine.attached && w.chance(0.2) {
		owner := v.engine.host.index
		w.operate(Fault{Kind: StopGuest, Other: v.index, For: time.Duration(w.between(4*time.Second, 12*time.Second))})
		w.after(w.between(0, 500*time.Millisecond), func() { w.loseOwner(owner) })
	}
	for _, h := range w.hosts[:nodes] {
		record, known := h.records[v.id]
		switch replica := v.replica[h.index]; {
		case !known || record.Run || !h.running() || h.busy:
		case record.Owner != h.id && replica.isReady():
			h.deliver(ha.TakeOverStopped{Guest: v.id, Epoch: replica.epoch})
		case record.Owner == h.id && !record.Taking && !h.machine[v.index].alive && !v.wantRunning && w.chance(0.1):
			v.restoring[h.index] = pendingBoot{on: true, epoch: record.Epoch}
			h.deliver(ha.ReplicaState{Guest: v.id, Epoch: record.Epoch})
		}
	}
}

// finishRestore changes the disks of a stopped guest, once its replica is marked outdated.
func (v *volume) finishRestore(h *host, epoch uint64) {
	pending := v.restoring[h.index]
	if v.restoring[h.index] = (pendingBoot{}); !pending.on || pending.epoch != epoch || epoch < v.topEpoch || h.machine[v.index].alive {
		return
	}
	v.writes++
	v.acked, v.replica[h.index].version = v.writes, v.writes
}

// loseOwner cuts the link between the nodes, and soon the owner's other links. In between, only the witness learns of changes.
func (w *world) loseOwner(owner int) {
	inject := func(kind FaultKind) {
		if !w.healed {
			w.inject(Fault{At: time.Duration(w.now), Kind: kind, Where: owner, Other: 1 - owner, For: 2 * w.timing.LeaseExpiryWait()})
		}
	}
	inject(CutLink)
	w.after(w.between(0, time.Second), func() { inject(Isolate) })
}
