package sim

import (
	"time"

	"vmctl/ha"
)

// fence simulates the device that powers off the other host. The device answers once it has seen
// that the host is off or cannot be powered off. A device that reports failure may have cut the
// power anyway. The host boots again later, possibly before the answer arrives.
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
		life := h.agentGen
		answer := func(ok bool, text string) {
			w.after(w.between(0, time.Second), func() {
				if h.agentGen == life {
					h.deliver(ha.Fenced{ID: a.ID, OK: ok, Err: text})
				}
			})
		}
		w.after(w.between(50*time.Millisecond, 2*time.Second), func() {
			failed := target.fenceFaults > 0 || !h.power
			if !failed || w.chance(0.3) && h.power {
				w.logf("%s is powered off by the fencing device", target.id)
				target.powerOff()
				w.after(w.between(200*time.Millisecond, 8*time.Second), func() { target.powerOn(); target.startAgent() })
			}
			if failed {
				answer(false, "no confirmation from the fencing device")
				return
			}
			answer(true, "")
		})
		return
	}
}
