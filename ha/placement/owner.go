package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// ChooseOwner returns the best of the candidates to own a new guest. Of equal hosts, the earlier one
// wins. A protected guest needs a replica on one of replicaHosts, which is nil for any other guest.
func ChooseOwner(candidates, replicaHosts []Host, guests []Guest, guest Guest) Choice {
	type ranked struct {
		name      string
		conflicts []string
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
		for _, o := range guests {
			if o.Owner == h.Name {
				r.owned++
			}
			if o.Owner == h.Name && mustBeApart(o, guest) {
				r.conflicts = append(r.conflicts, o.Name)
			}
		}
		fitting = append(fitting, r)
	}
	if len(fitting) == 0 {
		choice.Reason = cmp.Or(strings.Join(rejections, "; "), "there is no host")
		return choice
	}
	best := slices.MinFunc(fitting, func(a, b ranked) int {
		return cmp.Or(cmp.Compare(len(a.conflicts), len(b.conflicts)), cmp.Compare(math.Floor(10*a.strain), math.Floor(10*b.strain)), cmp.Compare(a.owned, b.owned))
	})
	choice.Host = best.name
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
