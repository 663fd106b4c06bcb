package sim

import (
	"fmt"
	"maps"
	"time"

	"vmctl/ha"
)

// execute carries out the lease state machine's actions in order. A slow write to the store delays
// the remaining actions, and they are lost if the agent crashes meanwhile.
func (h *host) execute(list []ha.Action) {
	agentGen := h.agentGen
	sawNonDurable := false
	for i, a := range list {
		if h.agentGen != agentGen || h.w.fail != nil {
			return
		}
		if !isDurable(a) {
			sawNonDurable = true
			h.act(a)
			continue
		}
		if sawNonDurable {
			h.w.violate("%s: %s comes after an action that is not durable", h.id, describe(a))
		}
		if h.persistFails(a) {
			h.handle(ha.PersistFailed{Err: "simulated"})
			return
		}
		if h.w.scripted != nil {
			h.w.scripted.onAction(h, a)
		}
		h.store(a)
		if h.w.chance(h.slow) {
			h.busy = true
			rest := list[i+1:]
			h.w.after(h.w.between(0, 3*time.Second), func() {
				if h.agentGen == agentGen {
					h.resume(rest, agentGen)
				}
			})
			return
		}
	}
}

// persistFails reports whether a durable action fails. A full store writes nothing, but a faulty
// store may have applied the write anyway.
func (h *host) persistFails(a ha.Action) bool {
	w := h.w
	if h.full <= 0 && (h.storeFaults <= 0 || !w.chance(0.7)) {
		return false
	}
	w.stats.PersistFailures++
	for _, v := range w.guests {
		v.storeFailed = true
	}
	if h.full <= 0 && w.chance(0.5) {
		h.store(a)
	}
	return true
}

func (h *host) resume(rest []ha.Action, agentGen uint64) {
	if h.paused > 0 || h.suspended > 0 {
		h.w.after(int64(10*time.Millisecond), func() {
			if h.agentGen == agentGen {
				h.resume(rest, agentGen)
			}
		})
		return
	}
	h.busy = false
	h.execute(rest)
	h.drain()
}

func isDurable(a ha.Action) bool {
	switch a.(type) {
	case ha.PersistGuestRecord, ha.PersistCluster, ha.EraseGuestRecord:
		return true
	}
	return false
}

func (h *host) store(a ha.Action) {
	switch a := a.(type) {
	case ha.PersistGuestRecord:
		if old, ok := h.records[a.Record.Guest]; ok && old.Epoch > a.Record.Epoch && h.storeFaults == 0 && !old.Gone {
			if v := h.w.volume(a.Record.Guest); v != nil && !v.storeFailed {
				h.w.violate("%s stores epoch %d of %s over epoch %d", h.id, a.Record.Epoch, a.Record.Guest, old.Epoch)
			}
		}
		h.records[a.Record.Guest] = a.Record
	case ha.PersistCluster:
		h.cluster = a.Cluster
	case ha.EraseGuestRecord:
		if r := h.records[a.Guest]; r.Gone && r.Owner == h.id {
			h.w.removed[a.Guest] = true
		}
		delete(h.records, a.Guest)
	}
}

// diskState is the state that a host finds on disk after a power loss.
type diskState struct {
	records  map[ha.GuestID]ha.GuestRecord
	cluster  ha.ClusterConfig
	boot     uint64
	replicas []replica
}

// beginLossyStore starts a period in which a power loss discards writes that the store reported as
// durable. Such a loss rolls a voter back to an older state and breaks the safety argument (see
// "Known limits" in ha/DESIGN.md). It therefore happens only if Options.InjectedViolations enables it.
func (h *host) beginLossyStore() {
	d := &diskState{records: maps.Clone(h.records), cluster: h.cluster, boot: h.boot}
	for _, v := range h.w.guests {
		if !h.isWitness() {
			d.replicas = append(d.replicas, v.replica[h.index])
		}
	}
	h.rollback = d
}

// rollBackStore discards the writes that a lossy store drops on power loss.
func (h *host) rollBackStore() {
	d := h.rollback
	if d == nil {
		return
	}
	h.records, h.cluster, h.boot, h.rollback = d.records, d.cluster, d.boot, nil
	for i, r := range d.replicas {
		h.w.guests[i].replica[h.index] = r
	}
}

func (h *host) logStep(ev ha.Event, list []ha.Action) {
	if _, tick := ev.(ha.Tick); tick && len(list) == 0 {
		return
	}
	h.w.logf("%s @%d <- %T%+v", h.id, h.local(), ev, ev)
	for _, a := range list {
		h.w.logf("%s    -> %s", h.id, describe(a))
	}
}

func describe(a ha.Action) string { return fmt.Sprintf("%T%+v", a, a) }
