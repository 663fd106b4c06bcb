package sim

import (
	"time"

	"vmctl/ha"
)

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
