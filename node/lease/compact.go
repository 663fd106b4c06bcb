package lease

import (
	"slices"

	"vmctl/ha"
)

// compact reduces the memory use of a decoded heartbeat that is too large for pack. Every guest
// record in a heartbeat repeats the same few node names, each decoded into its own string; compact
// makes them share one. It also trims the spare capacity of slices. This matters because the
// heartbeat stays in memory until the next one differs.
func compact(m *ha.Heartbeat) {
	var names []ha.NodeID
	intern := func(id *ha.NodeID) {
		if at := slices.Index(names, *id); at >= 0 {
			*id = names[at]
		} else if len(names) < 8 {
			names = append(names, *id)
		}
	}
	c := &m.Cluster
	for _, id := range []*ha.NodeID{&m.From, &c.By, &c.Nodes[0], &c.Nodes[1], &c.Witness, &c.Bias} {
		intern(id)
	}
	levels := []ha.ProtectionLevel{ha.LevelNone, ha.LevelRestart, ha.LevelResume, ha.LevelFT}
	for _, list := range []*[]ha.GuestRecord{&m.Renewals, &m.Handovers} {
		if cap(*list) > len(*list) {
			*list = append(make([]ha.GuestRecord, 0, len(*list)), *list...)
		}
		for i := range *list {
			r := &(*list)[i]
			for _, id := range []*ha.NodeID{&r.Owner, &r.Standby, &r.Arbiter} {
				intern(id)
			}
			if at := slices.Index(levels, r.Level); at >= 0 {
				r.Level = levels[at]
			}
		}
	}
}
