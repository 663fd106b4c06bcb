package metrics

import (
	"math"
	"time"

	"vmctl/node/api"
)

// record is the stored form of the mean load over an interval.
type record struct {
	Time    int64   `msgpack:"t"` // end of the interval, in Unix seconds
	Seconds float64 `msgpack:"s"` // sampled duration
	Entries []entry `msgpack:"e"`
}

// entry is the resource usage of one host or guest. The order of Figures must never change. Entries
// from older agents may have fewer figures.
type entry struct {
	Name    string  `msgpack:"n"`
	Host    string  `msgpack:"h,omitempty"` // the guest's node; empty for a host
	Figures []int64 `msgpack:"f"`
}

// unknownFigure marks a value that was not measured.
const unknown = -1

// Scale factors for ratios, and for CPUs and seconds. Values are stored as integers, which encode
// compactly.
const (
	parts       = 10_000
	thousandths = 1000
)

// checkpointAgeIndex is the position of the checkpoint age in a guest's Figures.
const ageAt = 7

func entryOfHost(h api.HostLoad) entry {
	return entry{Name: h.Name, Figures: whole(h.CPU*parts, h.Memory*parts, h.Disk*parts, h.Received, h.Sent)}
}

func entryOfGuest(g api.GuestLoad) entry {
	used, age := float64(unknown), float64(unknown)
	if g.MemoryUsed != nil {
		used = *g.MemoryUsed * parts
	}
	if g.CheckpointAge != nil {
		age = *g.CheckpointAge * thousandths
	}
	return entry{Name: g.VM, Host: g.Node, Figures: whole(g.CPU*thousandths, float64(g.Memory>>20), g.Read, g.Written, g.Received, g.Sent, used, age)}
}

func whole(figures ...float64) (list []int64) {
	for _, f := range figures {
		list = append(list, int64(math.Round(f)))
	}
	return list
}

// figure returns the i-th value and reports whether it is known.
func (e entry) at(i int) (float64, bool) {
	if i >= len(e.Figures) || e.Figures[i] == unknown {
		return 0, false
	}
	return float64(e.Figures[i]), true
}

func (e entry) in(i int, unit float64) float64 {
	value, _ := e.at(i)
	return value / unit
}

func (e entry) known(i int, unit float64) *float64 {
	value, ok := e.at(i)
	if !ok {
		return nil
	}
	value /= unit
	return &value
}

func (r record) point() api.LoadPoint {
	p := api.LoadPoint{Time: api.Time{Time: time.Unix(r.Time, 0)}, Seconds: r.Seconds, Load: api.Load{Hosts: []api.HostLoad{}, Guests: []api.GuestLoad{}}}
	for _, e := range r.Entries {
		if e.Host == "" {
			p.Hosts = append(p.Hosts, api.HostLoad{Name: e.Name, CPU: e.in(0, parts), Memory: e.in(1, parts), Disk: e.in(2, parts), Received: e.in(3, 1), Sent: e.in(4, 1)})
			continue
		}
		p.Guests = append(p.Guests, api.GuestLoad{
			VM: e.Name, Node: e.Host, CPU: e.in(0, thousandths), Memory: int64(e.in(1, 1)) << 20, Read: e.in(2, 1), Written: e.in(3, 1),
			Received: e.in(4, 1), Sent: e.in(5, 1), MemoryUsed: e.known(6, parts), CheckpointAge: e.known(ageAt, thousandths),
		})
	}
	return p
}

// mean merges records, given oldest first, into their time-weighted average. A host or guest that
// was present for only part of the time is averaged over that part. Checkpoint age uses the maximum
// instead.
func mean(records []record) (all record) {
	type sum struct{ value, seconds float64 }
	sums := map[[2]string][]sum{}
	var order [][2]string
	for _, r := range records {
		all.Time, all.Seconds = r.Time, all.Seconds+r.Seconds
		for _, e := range r.Entries {
			of := [2]string{e.Name, e.Host}
			if sums[of] == nil {
				order = append(order, of)
			}
			for len(sums[of]) < len(e.Figures) {
				sums[of] = append(sums[of], sum{})
			}
			for i := range e.Figures {
				value, ok := e.at(i)
				switch s := &sums[of][i]; {
				case !ok:
				case e.Host != "" && i == ageAt:
					s.value, s.seconds = max(s.value, value), 1
				default:
					s.value, s.seconds = s.value+value*r.Seconds, s.seconds+r.Seconds
				}
			}
		}
	}
	for _, of := range order {
		e := entry{Name: of[0], Host: of[1]}
		for _, s := range sums[of] {
			if s.seconds == 0 {
				s = sum{unknown, 1}
			}
			e.Figures = append(e.Figures, int64(math.Round(s.value/s.seconds)))
		}
		all.Entries = append(all.Entries, e)
	}
	return all
}
