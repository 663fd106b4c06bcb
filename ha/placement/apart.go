package placement

import (
	"fmt"
	"slices"
)

// Breach is a meeting of two guests that have anti-affinity.
type Breach struct {
	Guest, Other string // after a failure, Guest is the one that moves
	Host         string
	Failed       string // the host whose failure brings them together, or "" if they are together now
}

func (b Breach) String() string {
	if b.Failed == "" {
		return fmt.Sprintf("%s and %s are both on node %s, despite their anti-affinity", b.Guest, b.Other, b.Host)
	}
	return fmt.Sprintf("if node %s fails, %s joins %s on node %s, despite their anti-affinity", b.Failed, b.Guest, b.Other, b.Host)
}

// Breaches returns the meetings of a guest with others, now and after any one failure. Both guests get the same Breach
// for their meeting. guests may include the guest itself.
func Breaches(guests []Guest, g Guest) (list []Breach) {
	for _, o := range guests {
		if !mustBeApart(o, g) || o.Owner == "" || g.Owner == "" {
			continue
		}
		if o.Owner == g.Owner {
			list = append(list, Breach{min(g.Name, o.Name), max(g.Name, o.Name), g.Owner, ""})
			continue
		}
		if g.Replica == o.Owner {
			list = append(list, Breach{g.Name, o.Name, o.Owner, g.Owner})
		}
		if o.Replica == g.Owner {
			list = append(list, Breach{o.Name, g.Name, g.Owner, o.Owner})
		}
	}
	return list
}

// apartOn returns the guests on a host from which g must stay apart, and the number of such guests whose replica is there.
func apartOn(guests []Guest, g Guest, host string) (owned []string, replicas int) {
	for _, o := range guests {
		switch {
		case !mustBeApart(o, g):
		case o.Owner == host:
			owned = append(owned, o.Name)
		case o.Replica == host:
			replicas++
		}
	}
	return owned, replicas
}

func mustBeApart(a, b Guest) bool {
	return a.UUID != b.UUID && (slices.Contains(a.ApartFrom, b.Name) || slices.Contains(b.ApartFrom, a.Name))
}
