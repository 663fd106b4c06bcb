package scheduler

import (
	"sort"

	"vmctl/ha"
)

// ranks returns each guest's effective start priority. If guest A depends on guest B and has the
// higher priority, B inherits A's priority, because B must start first anyway.
func (p *RecoveryPlanner) ranks() map[ha.GuestID]int {
	ranks := map[ha.GuestID]int{}
	for _, g := range p.guests {
		ranks[g.ID] = g.Policy.Priority
	}
	for range p.guests { // no dependency chain is longer than the number of guests
		changed := false
		for _, g := range p.guests {
			for _, name := range g.Policy.After {
				if d := p.findByName(name); d != nil && ranks[d.ID] < ranks[g.ID] {
					ranks[d.ID], changed = ranks[g.ID], true
				}
			}
		}
		if !changed {
			break
		}
	}
	return ranks
}

// ranked returns the guests for which match is true, sorted by effective priority (rank), then by
// name and ID. It also returns the ranks of all guests. If no guest matches, which is the usual
// case, it computes no ranks.
func (p *RecoveryPlanner) ranked(match func(*guest) bool) (list []*guest, ranks map[ha.GuestID]int) {
	for _, g := range p.guests {
		if match(g) {
			list = append(list, g)
		}
	}
	if list == nil {
		return nil, nil
	}
	ranks = p.ranks()
	sort.SliceStable(list, func(i, j int) bool {
		a, b := list[i], list[j]
		switch {
		case ranks[a.ID] != ranks[b.ID]:
			return ranks[a.ID] > ranks[b.ID]
		case a.Name != b.Name:
			return a.Name < b.Name
		}
		return a.ID < b.ID
	})
	return list, ranks
}

// dependsOn reports whether guest from must start after guest to, directly or indirectly. It
// tolerates cycles: each node refuses to create one, but concurrent edits on the two nodes still
// can.
func (p *RecoveryPlanner) dependsOn(from, to *guest) bool {
	seen := map[*guest]bool{}
	var visit func(*guest) bool
	visit = func(g *guest) bool {
		if g == to {
			return true
		}
		if seen[g] {
			return false
		}
		seen[g] = true
		for _, name := range g.Policy.After {
			if d := p.findByName(name); d != nil && visit(d) {
				return true
			}
		}
		return false
	}
	return visit(from)
}
