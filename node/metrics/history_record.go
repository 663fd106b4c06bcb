package metrics

import (
	"math"
	"slices"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
)

// record is the stored form of the mean load over an interval.
type record struct {
	Time    int64   `msgpack:"t"` // end of the interval, in Unix seconds
	Seconds float64 `msgpack:"s"` // sampled duration
	Entries []entry `msgpack:"e"`
}

// entry is the stored resource usage of one host or guest. Each value in Figures is identified by
// its index, so their order must never change. Entries from older agents may have fewer values.
type entry struct {
	Name    string  `msgpack:"n"`
	Host    string  `msgpack:"h,omitempty"` // the guest's node; empty for a host
	Figures []int64 `msgpack:"f"`
	UUID    []byte  `msgpack:"u,omitempty"` // a guest's, in 16 bytes; 0.5.0 stored none
}

// entryKey identifies the entries that form one series.
type entryKey struct{ uuid, name, host string }

func (e entry) key() entryKey {
	if e.UUID != nil {
		return entryKey{uuid: string(e.UUID), host: e.Host}
	}
	return entryKey{name: e.Name, host: e.Host}
}

func (e entry) uuidText() string {
	id, err := uuid.FromBytes(e.UUID)
	if err != nil {
		return ""
	}
	return id.String()
}

// fillInUUIDs gives an entry without a UUID that of the next entry of its name. The records are oldest first.
func fillInUUIDs(records []record) {
	next := map[string][]byte{}
	for _, r := range slices.Backward(records) {
		for i, e := range r.Entries {
			if e.UUID != nil {
				next[e.Name] = e.UUID
			} else if e.Host != "" {
				r.Entries[i].UUID = next[e.Name]
			}
		}
	}
}

// unknownFigure marks a value that was not measured.
const unknownFigure = -1

// Values are stored as integers, which encode compactly. Ratios are first multiplied by ratioScale,
// and CPU counts and seconds by milliScale.
const (
	ratioScale = 10_000
	milliScale = 1000
)

// checkpointAgeIndex is the position of the checkpoint age in a guest's Figures.
const checkpointAgeIndex = 7

func entryOfHost(h api.HostLoad) entry {
	return entry{Name: h.Name, Figures: roundAll(h.CPU*ratioScale, h.Memory*ratioScale, h.Disk*ratioScale, h.Received, h.Sent)}
}

func entryOfGuest(g api.GuestLoad) entry {
	used, age := float64(unknownFigure), float64(unknownFigure)
	if g.MemoryUsed != nil {
		used = *g.MemoryUsed * ratioScale
	}
	if g.CheckpointAge != nil {
		age = *g.CheckpointAge * milliScale
	}
	e := entry{Name: g.VM, Host: g.Node, Figures: roundAll(g.CPU*milliScale, float64(g.Memory>>20), g.Read, g.Written, g.Received, g.Sent, used, age)}
	if id, err := uuid.Parse(g.UUID); err == nil {
		e.UUID = id[:]
	}
	return e
}

func roundAll(figures ...float64) (list []int64) {
	for _, f := range figures {
		list = append(list, int64(math.Round(f)))
	}
	return list
}

// figure returns the i-th value and reports whether it is known.
func (e entry) figure(i int) (float64, bool) {
	if i >= len(e.Figures) || e.Figures[i] == unknownFigure {
		return 0, false
	}
	return float64(e.Figures[i]), true
}

func (e entry) scaled(i int, unit float64) float64 {
	value, _ := e.figure(i)
	return value / unit
}

func (e entry) scaledOrNil(i int, unit float64) *float64 {
	value, ok := e.figure(i)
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
			p.Hosts = append(p.Hosts, api.HostLoad{
				Name: e.Name, CPU: e.scaled(0, ratioScale), Memory: e.scaled(1, ratioScale), Disk: e.scaled(2, ratioScale),
				Received: e.scaled(3, 1), Sent: e.scaled(4, 1),
			})
			continue
		}
		p.Guests = append(p.Guests, api.GuestLoad{
			VM: e.Name, UUID: e.uuidText(), Node: e.Host,
			CPU: e.scaled(0, milliScale), Memory: int64(e.scaled(1, 1)) << 20, Read: e.scaled(2, 1), Written: e.scaled(3, 1),
			Received: e.scaled(4, 1), Sent: e.scaled(5, 1),
			MemoryUsed: e.scaledOrNil(6, ratioScale), CheckpointAge: e.scaledOrNil(checkpointAgeIndex, milliScale),
		})
	}
	return p
}

// mean merges records, given oldest first, into their time-weighted average. A host or guest that
// was present for only part of the time is averaged over that part. For a guest's checkpoint age,
// the result is the maximum rather than the average.
func mean(records []record) (merged record) {
	type sum struct{ value, seconds float64 }
	sums := map[entryKey][]sum{}
	latest := map[entryKey]entry{}
	var order []entryKey
	for _, r := range records {
		merged.Time, merged.Seconds = r.Time, merged.Seconds+r.Seconds
		for _, e := range r.Entries {
			key := e.key()
			latest[key] = e
			if sums[key] == nil {
				order = append(order, key)
			}
			for len(sums[key]) < len(e.Figures) {
				sums[key] = append(sums[key], sum{})
			}
			for i := range e.Figures {
				value, ok := e.figure(i)
				switch s := &sums[key][i]; {
				case !ok:
				case e.Host != "" && i == checkpointAgeIndex:
					s.value, s.seconds = max(s.value, value), 1
				default:
					s.value, s.seconds = s.value+value*r.Seconds, s.seconds+r.Seconds
				}
			}
		}
	}
	for _, key := range order {
		e := latest[key]
		e.Figures = nil
		for _, s := range sums[key] {
			if s.seconds == 0 {
				s = sum{unknownFigure, 1}
			}
			e.Figures = append(e.Figures, int64(math.Round(s.value/s.seconds)))
		}
		merged.Entries = append(merged.Entries, e)
	}
	return merged
}
