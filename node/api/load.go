package api

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"
)

// Load is the resource utilization of hosts and guests over one interval.
type Load struct {
	Hosts  []HostLoad  `json:"hosts"`
	Guests []GuestLoad `json:"guests"`
}

// HostLoad is a host's resource utilization.
type HostLoad struct {
	Name     string  `json:"name"`
	CPU      float64 `json:"cpu"`    // fraction of all CPUs
	Memory   float64 `json:"memory"` // fraction of the host's memory that is in use
	Disk     float64 `json:"disk"`   // used fraction of the file system with the guests' disks
	Received float64 `json:"received_bytes"`
	Sent     float64 `json:"sent_bytes"`
	// The following fields only feed the threshold alarms. They are not stored in the load history.
	Errors            float64  `json:"-"` // NIC errors per minute
	Pressure, Celsius *float64 `json:"-"`
}

// GuestLoad is a guest's resource utilization. Rates are per second.
type GuestLoad struct {
	VM       string  `json:"vm"`
	UUID     string  `json:"uuid,omitempty"` // missing in old samples
	Node     string  `json:"node"`
	CPU      float64 `json:"cpu"` // in cores
	Memory   int64   `json:"memory_bytes"`
	Read     float64 `json:"read_bytes"`
	Written  float64 `json:"written_bytes"`
	Received float64 `json:"received_bytes"`
	Sent     float64 `json:"sent_bytes"`
	// MemoryUsed is the fraction of guest memory that is in use, as reported by the guest agent.
	MemoryUsed *float64 `json:"memory_used,omitempty"`
	// CheckpointAge is the age of the newest checkpoint on the partner, in seconds.
	CheckpointAge *float64 `json:"checkpoint_age_seconds,omitempty"`
	// The following fields only feed the threshold alarms. They are not stored in the load history.
	CPUs    int           `json:"-"`
	Latency time.Duration `json:"-"` // mean request latency of the slowest disk
}

// IsOf reports whether the load is that of a guest. It goes by the name only if a UUID is missing.
func (g GuestLoad) IsOf(name, uuid string) bool {
	if g.UUID == "" || uuid == "" {
		return g.VM == name
	}
	return g.UUID == uuid
}

// Add appends the load of one node, computed from two samples of its counters. Add skips a guest
// that is missing from either sample or was restarted between them.
func (l *Load) Add(earlierSample, laterSample NodeUsage) {
	seconds := laterSample.Time.Sub(earlierSample.Time.Time).Seconds()
	if seconds <= 0 || earlierSample.Node != laterSample.Node || earlierSample.Host.BusySeconds > laterSample.Host.BusySeconds {
		return
	}
	h := laterSample.Host
	cpu := (h.BusySeconds - earlierSample.Host.BusySeconds) / seconds / float64(max(h.CPUs, 1))
	host := HostLoad{Name: laterSample.Node, Pressure: h.MemoryPressure, Celsius: h.Celsius, CPU: cpu}
	if h.MemoryBytes > 0 {
		host.Memory = 1 - float64(h.AvailableBytes)/float64(h.MemoryBytes)
	}
	if h.SpaceBytes > 0 {
		host.Disk = 1 - float64(h.SpaceFreeBytes)/float64(h.SpaceBytes)
	}
	for _, now := range h.Cards {
		if i := slices.IndexFunc(earlierSample.Host.Cards, func(c NICUsage) bool { return c.Name == now.Name }); i >= 0 {
			host.Received += max(0, float64(now.ReceivedBytes-earlierSample.Host.Cards[i].ReceivedBytes)) / seconds
			host.Errors += max(0, float64(now.Errors-earlierSample.Host.Cards[i].Errors)) / seconds * 60
			host.Sent += max(0, float64(now.SentBytes-earlierSample.Host.Cards[i].SentBytes)) / seconds
		}
	}
	l.Hosts = append(l.Hosts, host)
	for _, now := range laterSample.Guests {
		i := slices.IndexFunc(earlierSample.Guests, func(g GuestUsage) bool { return g.UUID == now.UUID })
		if i < 0 || earlierSample.Guests[i].CPUSeconds > now.CPUSeconds {
			continue
		}
		prev, cur := earlierSample.Guests[i].totals(), now.totals()
		l.Guests = append(l.Guests, GuestLoad{
			VM: now.VM, UUID: now.UUID, Node: laterSample.Node, CPU: (cur.CPU - prev.CPU) / seconds, Memory: cur.Memory,
			Read: (cur.Read - prev.Read) / seconds, Written: (cur.Written - prev.Written) / seconds,
			Received: (cur.Received - prev.Received) / seconds, Sent: (cur.Sent - prev.Sent) / seconds,
			MemoryUsed: now.MemoryUsed, CheckpointAge: now.CheckpointAge, CPUs: now.CPUs, Latency: worstDiskLatency(earlierSample.Guests[i].Disks, now.Disks),
		})
	}
}

// worstDiskLatency returns the mean request latency of the slowest disk between two samples.
func worstDiskLatency(before, after []DiskUsage) (worst time.Duration) {
	for _, d := range after {
		for _, prev := range before {
			if requests := d.Reads + d.Writes + d.Flushes - prev.Reads - prev.Writes - prev.Flushes; prev.Name == d.Name && requests > 0 {
				seconds := d.ReadSeconds + d.WriteSeconds + d.FlushSeconds - prev.ReadSeconds - prev.WriteSeconds - prev.FlushSeconds
				worst = max(worst, time.Duration(seconds/float64(requests)*float64(time.Second)))
			}
		}
	}
	return worst
}

// totals returns a guest's counters, summed over all its disks and NICs.
func (g GuestUsage) totals() (all GuestLoad) {
	all.CPU, all.Memory = g.CPUSeconds, g.ResidentBytes
	for _, d := range g.Disks {
		all.Read += float64(d.ReadBytes)
		all.Written += float64(d.WrittenBytes)
	}
	for _, c := range g.Cards {
		all.Received += float64(c.ReceivedBytes)
		all.Sent += float64(c.SentBytes)
	}
	return all
}

// LoadPoint is the mean load over a past interval.
type LoadPoint struct {
	Time    Time    `json:"time"`    // end of the interval
	Seconds float64 `json:"seconds"` // time covered by samples
	Load
}

// LoadHistory is a time series of load, oldest first. Periods without samples are omitted.
type LoadHistory struct {
	Points []LoadPoint `json:"points"`
}

// Default and maximum number of points in a history request.
const (
	DefaultLoadPoints = 60
	MostLoadPoints    = 1500
)

func (b *Backend) showLoadHistory(r request) (LoadHistory, error) {
	since, points := time.Now().Add(-24*time.Hour), DefaultLoadPoints
	var err error
	if text := r.query("since"); text != "" {
		if since, err = time.Parse(time.RFC3339, text); err != nil {
			return LoadHistory{}, Errorf(Usage, "since: %q is not an RFC 3339 time", text)
		}
	}
	if text := r.query("points"); text != "" {
		if points, err = strconv.Atoi(text); err != nil || points < 1 || points > MostLoadPoints {
			return LoadHistory{}, Errorf(Usage, "points: %q is not a number from 1 to %d", text, MostLoadPoints)
		}
	}
	return b.LoadHistory(r.Context(), since, points)
}

// LoadClient is the client for load history, balancing and services.
type LoadClient struct{ Client *Client }

// History returns the load of all nodes since the given time, with a resolution of the given
// number of points.
func (l LoadClient) History(ctx context.Context, since time.Time, maxPoints int) (out LoadHistory, err error) {
	query := url.Values{"since": {since.UTC().Format(time.RFC3339)}, "points": {strconv.Itoa(maxPoints)}}
	return out, l.Client.call(ctx, http.MethodGet, "/v1/usage/history?"+query.Encode(), nil, &out)
}
