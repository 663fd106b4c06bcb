package model

import (
	"fmt"
	"strings"

	"vmctl/ha"
)

// summary returns one line of a trace: the transition, and where each guest runs afterwards.
func (w *world) summary(what string) string {
	var parts []string
	for i := range nodes {
		for g := range w.guestCount {
			m := w.host[i].machine[g]
			state := "-"
			switch {
			case w.executes(i, g) && m.deadline == ha.Forever:
				state = fmt.Sprintf("runs at epoch %d without a lease", m.epoch)
			case w.executes(i, g):
				state = fmt.Sprintf("runs at epoch %d, lease %.1f s", m.epoch, float64(m.deadline-w.host[i].now)/1e9)
			case m.alive:
				state = fmt.Sprintf("frozen at epoch %d", m.epoch)
			}
			if m.gated {
				state += ", gated"
			}
			parts = append(parts, fmt.Sprintf("%s %s: %s", ids[i], guests[g], state))
		}
	}
	return fmt.Sprintf("%-48s | %s", what, strings.Join(parts, " | "))
}
