package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// Host is a candidate for a guest.
type Host struct {
	Name     string
	Capacity Resources
	Load     float64 // the busy fraction of its CPUs
	// Unfit says why the host cannot take the guest whatever its capacity, such as a missing bridge.
	Unfit string
}

// Choice is the result of Choose.
type Choice struct {
	Host     string            // "" if no host fits
	Reason   string            // why Host was chosen, or why each host was rejected
	Rejected map[string]string // by host
	// Conflicts are the guests on Host from which the guest should stay apart.
	Conflicts []string
}

// maxPartners is the number of partners beyond which a host prefers those that it has. Each partner
// costs a stream of heartbeats.
const maxPartners = 4

// candidate is a host that fits, with the criteria by which it is ranked, most important first.
type candidate struct {
	name      string
	conflicts []string // the host's guests from which the guest must stay apart
	nearby    int      // the host's replicas of such guests, which meet the guest only after two failures
	crowded   bool     // the new pair would give one of its hosts more than maxPartners
	strain    float64
	shared    int // the owner's other guests that would fail over to the host
}

// Choose returns the best partner for a guest: the host of its replica, or the destination of its
// migration. guests may include the guest itself.
func Choose(hosts []Host, guests []Guest, guest Guest) Choice {
	others := slices.DeleteFunc(slices.Clone(guests), func(g Guest) bool { return g.UUID == guest.UUID })
	choice, partners := Choice{Rejected: map[string]string{}}, partnersOf(others, guest.Owner)
	var fitting []candidate
	var rejections []string
	for _, h := range hosts {
		if h.Name == guest.Owner {
			continue
		}
		guest.Replica = h.Name
		with := append(others, guest)
		need := Need(with, h.Name)
		if why := cmp.Or(h.Unfit, shortage(need, h.Capacity)); why != "" {
			choice.Rejected[h.Name], rejections = why, append(rejections, h.Name+": "+why)
			continue
		}
		conflicts, nearby := apartOn(others, guest, h.Name)
		fitting = append(fitting, candidate{
			name: h.Name, conflicts: conflicts, nearby: nearby, shared: partners[h.Name], strain: strain(with, h, guest.Owner, need),
			crowded: partners[h.Name] == 0 && max(len(partners), len(partnersOf(others, h.Name))) >= maxPartners,
		})
	}
	if len(fitting) == 0 {
		choice.Reason = cmp.Or(strings.Join(rejections, "; "), "there is no other host")
		return choice
	}
	best := slices.MinFunc(fitting, compare)
	choice.Host, choice.Conflicts = best.name, best.conflicts
	load := fmt.Sprintf("%s would be at %.0f %% of its capacity after a failover", best.name, 100*best.strain)
	choice.Reason = explain(load, len(fitting), best.conflicts, rejections)
	return choice
}

// explain completes the reason for a choice.
func explain(reason string, fitting int, conflicts, rejections []string) string {
	if fitting > 1 {
		reason += fmt.Sprintf(", and ranks first of %d hosts that fit", fitting)
	}
	if len(conflicts) > 0 {
		reason += "; no host that fits keeps the guest apart from " + strings.Join(conflicts, ", ")
	}
	return strings.Join(append([]string{reason}, rejections...), "; ")
}

// compare ranks candidates. Strain counts in steps of 10 %, so that similar hosts share the guests
// of a failed host.
func compare(a, b candidate) int {
	crowding := func(c candidate) int {
		if c.crowded {
			return 1
		}
		return 0
	}
	return cmp.Or(
		cmp.Compare(len(a.conflicts), len(b.conflicts)), cmp.Compare(a.nearby, b.nearby), cmp.Compare(crowding(a), crowding(b)),
		cmp.Compare(math.Floor(10*a.strain), math.Floor(10*b.strain)), cmp.Compare(a.shared, b.shared),
		cmp.Compare(a.strain, b.strain), cmp.Compare(a.name, b.name),
	)
}

// partnersOf returns the hosts with which a host shares guests. Each value is one more than the
// number of the host's own guests that would fail over there.
func partnersOf(guests []Guest, host string) map[string]int {
	partners := map[string]int{}
	for _, g := range guests {
		if g.Owner == host && g.Replica != "" {
			partners[g.Replica] = max(partners[g.Replica], 1) + 1
		} else if g.Replica == host {
			partners[g.Owner] = max(partners[g.Owner], 1)
		}
	}
	return partners
}

// strain returns the fraction of a host's scarcest resource that is in use after failed has failed.
// A guest that is taken over counts as a quarter busy, because its load is not known here.
func strain(guests []Guest, h Host, failed string, need Resources) float64 {
	cpus := 0
	for _, g := range guests {
		if g.Owner == failed && g.Replica == h.Name {
			cpus += g.Uses.CPUs
		}
	}
	fraction := func(part, whole int64) float64 {
		if whole == 0 {
			return 0
		}
		return float64(part) / float64(whole)
	}
	return max(fraction(need.Memory, h.Capacity.Memory), fraction(need.Tmpfs, h.Capacity.Tmpfs), h.Load+fraction(int64(cpus), 4*int64(h.Capacity.CPUs)))
}

func shortage(need, has Resources) string {
	switch {
	case has.Memory > 0 && need.Memory > has.Memory:
		return fmt.Sprintf("it would need %d MiB of memory, but has %d MiB", need.Memory>>20, has.Memory>>20)
	case has.Tmpfs > 0 && need.Tmpfs > has.Tmpfs:
		return fmt.Sprintf("it would need %d MiB on its tmpfs, but has %d MiB", need.Tmpfs>>20, has.Tmpfs>>20)
	}
	return ""
}

// ChooseOwner returns the best of the candidates to own a new guest. Of equal hosts, the earlier one
// wins. A protected guest needs a replica on one of replicaHosts, which is nil for any other guest.
func ChooseOwner(candidates, replicaHosts []Host, guests []Guest, guest Guest) Choice {
	type ranked struct {
		name      string
		conflicts []string
		nearby    int
		strain    float64
		owned     int
	}
	choice := Choice{Rejected: map[string]string{}}
	var fitting []ranked
	var rejections []string
	with := append(slices.Clone(guests), guest)
	for _, h := range candidates {
		guest.Owner = h.Name
		with[len(guests)] = guest
		need := Need(with, h.Name)
		why := cmp.Or(h.Unfit, shortage(need, h.Capacity))
		if why == "" && replicaHosts != nil && !fitsOnAny(replicaHosts, with) {
			why = "no other host could take its replica"
		}
		if why != "" {
			choice.Rejected[h.Name], rejections = why, append(rejections, h.Name+": "+why)
			continue
		}
		r := ranked{name: h.Name, strain: strain(nil, h, "", need)}
		r.conflicts, r.nearby = apartOn(guests, guest, h.Name)
		for _, o := range guests {
			if o.Owner == h.Name {
				r.owned++
			}
		}
		fitting = append(fitting, r)
	}
	if len(fitting) == 0 {
		choice.Reason = cmp.Or(strings.Join(rejections, "; "), "there is no host")
		return choice
	}
	best := slices.MinFunc(fitting, func(a, b ranked) int {
		return cmp.Or(
			cmp.Compare(len(a.conflicts), len(b.conflicts)), cmp.Compare(a.nearby, b.nearby),
			cmp.Compare(math.Floor(10*a.strain), math.Floor(10*b.strain)),
			cmp.Compare(a.owned, b.owned),
		)
	})
	choice.Host, choice.Conflicts = best.name, best.conflicts
	choice.Reason = explain(fmt.Sprintf("%s would be at %.0f %% of its capacity", best.name, 100*best.strain), len(fitting), best.conflicts, rejections)
	return choice
}

// fitsOnAny reports whether one of the hosts could hold the replica of the last guest. It changes that guest.
func fitsOnAny(hosts []Host, guests []Guest) bool {
	guest := &guests[len(guests)-1]
	return slices.ContainsFunc(hosts, func(h Host) bool {
		guest.Replica = h.Name
		return h.Name != guest.Owner && h.Unfit == "" && shortage(Need(guests, h.Name), h.Capacity) == ""
	})
}
