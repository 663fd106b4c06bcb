package forecast

import (
	"cmp"
	"slices"

	"vmctl/ha/placement"
)

// Shortage is a host that is too small for its own guests and those of the worst failure of another host.
type Shortage struct {
	Host           string
	Need, Capacity placement.Resources
}

func exceeds(need, capacity placement.Resources) bool {
	return capacity.Memory > 0 && need.Memory > capacity.Memory || capacity.Tmpfs > 0 && need.Tmpfs > capacity.Tmpfs
}

// shortages returns the hosts that are too small, and the names of the guests that would not fit on their partners.
func (s Site) shortages() (list []Shortage, unfit map[string]bool) {
	unfit = map[string]bool{}
	if len(s.Hosts) < 2 {
		return nil, unfit
	}
	guests := slices.SortedFunc(slices.Values(s.Guests), func(a, b Guest) int {
		return cmp.Or(cmp.Compare(b.Priority, a.Priority), cmp.Compare(a.Name, b.Name))
	})
	for _, h := range s.Hosts {
		var load []placement.Guest
		for _, g := range guests {
			isReplicated := g.Partner == h.Name && (g.hasLevel() || rank(g.Covers) > 0)
			if g.Run && (g.Owner == h.Name || isReplicated) {
				load = append(load, placement.Guest{Name: g.Name, Owner: g.Owner, Replica: g.Partner, Uses: g.Uses, Resident: g.Resident})
			}
		}
		if need := placement.Need(load, h.Name); exceeds(need, h.Capacity) {
			list = append(list, Shortage{h.Name, need, h.Capacity})
			for _, name := range leftOver(load, h) {
				unfit[name] = true
			}
		}
	}
	slices.SortFunc(list, func(a, b Shortage) int { return cmp.Compare(a.Host, b.Host) })
	return list, unfit
}

// leftOver starts a host's replicas in the order of load, as the planner would, and returns those that find no memory.
func leftOver(load []placement.Guest, h Host) (names []string) {
	started := slices.Clone(load)
	for i, g := range load {
		if g.Owner != h.Name {
			started[i].Uses = idleUse(g)
		}
	}
	for i, g := range load {
		if g.Owner == h.Name {
			continue
		}
		if started[i].Uses = g.Uses; exceeds(placement.Need(started, h.Name), h.Capacity) {
			started[i].Uses, names = idleUse(g), append(names, g.Name)
		}
	}
	return names
}

// idleUse returns what a replica uses until its guest starts.
func idleUse(g placement.Guest) placement.Resources {
	if !g.Resident {
		return placement.Resources{}
	}
	return placement.Resources{Memory: g.Uses.Tmpfs, Tmpfs: g.Uses.Tmpfs}
}
