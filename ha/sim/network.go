package sim

import (
	"time"

	"vmctl/ha"
)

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
	m = from.release.message(m)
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
