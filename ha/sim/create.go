package sim

import (
	"fmt"
	"time"

	"vmctl/ha"
)

// createAttempt is one request to create a guest. As in the product, each attempt uses a new guest
// ID, because an attempt that was not confirmed may or may not have taken effect.
type createAttempt struct {
	v    *volume
	id   ha.GuestID
	done bool // answered or abandoned
}

// createTimeout is how long a user waits for the answer to a create request.
const createTimeout = 500 * time.Millisecond

// create simulates a user who tries to create a guest on a random running node until an attempt is
// confirmed.
func (w *world) create(v *volume) {
	h := w.hosts[w.rng.IntN(nodes)]
	again := func() { w.create(v) }
	if !h.running() || h.busy || h.storeFaults > 0 {
		w.after(int64(createTimeout), again)
		return
	}
	n := len(w.attempts)
	w.attempts = append(w.attempts, createAttempt{v: v, id: v.id})
	h.deliver(ha.AddGuest{ID: uint64(idCreate + n), Record: ha.GuestRecord{Guest: v.id, Run: true, Level: v.protectedLevel}})
	if v.exists {
		return
	}
	w.after(int64(createTimeout), func() {
		if !v.exists {
			w.abandonCreate(n)
			v.assignNewID()
			again()
		}
	})
}

// assignNewID gives a guest that is yet to be created an unused ID.
func (v *volume) assignNewID() {
	v.renames++
	v.id = ha.GuestID(fmt.Sprintf("g%d.%d", v.index, v.renames))
}

// onCreateReply handles a node's reply to the simulated user's request number n to create a guest.
func (w *world) onCreateReply(h *host, n int, r ha.Reply) {
	a := &w.attempts[n]
	switch {
	case a.done: // the user is no longer waiting
	case r.Code == ha.OK:
		a.done = true
		a.v.wantRunning, a.v.exists, a.v.lastUp, a.v.level = true, true, w.now, a.v.protectedLevel
	case r.Code != ha.CodeStorage:
		w.violate("%s refuses to create the new guest %s: %s", h.id, a.id, r.Text)
	}
}

// abandonCreate gives up on the unanswered request number n to create a guest. The request may
// still have taken effect, so the simulated user removes that guest wherever it appears.
func (w *world) abandonCreate(n int) {
	w.stats.Orphans++
	w.attempts[n].done = true
	id := w.attempts[n].id
	w.orphans = append(w.orphans, id)
	w.retryUntil(func() bool {
		for _, h := range w.hosts[:nodes] {
			if r, ok := h.records[id]; ok && r.Owner == h.id && !r.Gone && h.running() && !h.busy {
				w.logf("the user removes %s, whose creation was not confirmed, from %s", id, h.id)
				h.deliver(ha.RemoveGuest{Guest: id})
			}
		}
		return false
	})
}

// findOrphan describes a remaining guest whose creation was never confirmed, or returns "".
func (w *world) findOrphan() string {
	for _, id := range w.orphans {
		for _, h := range w.hosts[:nodes] {
			if r, ok := h.records[id]; ok && !r.Gone {
				return fmt.Sprintf("%s still has %s, whose creation was never confirmed: %+v", h.id, id, r)
			}
		}
	}
	return ""
}
