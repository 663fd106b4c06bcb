package api

import (
	"context"
	"net/http"
)

// NodeUsage is what a node and the guests that run on it have taken, as counters that only
// rise until host or guest start anew. What is not known is left out.
type NodeUsage struct {
	Node   string       `json:"node"`
	Time   Time         `json:"time"`
	Host   HostUsage    `json:"host"`
	Guests []GuestUsage `json:"guests"`
}

// HostUsage is what a host has done and what it has left.
type HostUsage struct {
	CPUs           int         `json:"cpus"`
	BusySeconds    float64     `json:"busy_seconds"`    // of all processors, guests too
	WaitingSeconds float64     `json:"waiting_seconds"` // for disks, with nothing else to do
	StolenSeconds  float64     `json:"stolen_seconds"`  // by whoever runs this host as a guest
	MemoryBytes    int64       `json:"memory_bytes"`
	AvailableBytes int64       `json:"available_bytes"`
	MemoryPressure *float64    `json:"memory_pressure,omitempty"` // part of the last 10 s that something waited for memory
	Celsius        *float64    `json:"celsius,omitempty"`         // of the hottest sensor
	SpaceBytes     int64       `json:"space_bytes,omitempty"`     // where the disks of guests are
	SpaceFreeBytes int64       `json:"space_free_bytes"`
	Cards          []CardUsage `json:"cards"`
}

// GuestUsage is what a guest has taken since it was started on this node.
type GuestUsage struct {
	VM            string      `json:"vm"`
	UUID          string      `json:"uuid"`
	CPUSeconds    float64     `json:"cpu_seconds"` // of its QEMU, with all that it does for it
	ResidentBytes int64       `json:"resident_bytes"`
	DiskBytes     int64       `json:"disk_bytes"` // that its disks take on the host
	CPUs          int         `json:"cpus"`
	Busy          bool        `json:"busy,omitempty"` // a command works on it, as for a snapshot
	Disks         []DiskUsage `json:"disks"`
	Cards         []CardUsage `json:"cards"`
	// MemoryUsed is the part of its memory that the guest cannot have any more, as the agent
	// inside says.
	MemoryUsed *float64 `json:"memory_used,omitempty"`
	// CheckpointAge is how old the newest checkpoint on the other node is.
	CheckpointAge *float64 `json:"checkpoint_age_seconds,omitempty"`
}

// DiskUsage is what a guest has done with a disk.
type DiskUsage struct {
	Name         string  `json:"name"`
	ReadBytes    int64   `json:"read_bytes"`
	WrittenBytes int64   `json:"written_bytes"`
	Reads        int64   `json:"reads"`
	Writes       int64   `json:"writes"`
	Flushes      int64   `json:"flushes"`
	ReadSeconds  float64 `json:"read_seconds"` // that they took, all together
	WriteSeconds float64 `json:"write_seconds"`
	FlushSeconds float64 `json:"flush_seconds"`
	Failed       int64   `json:"failed"`
}

// CardUsage is what went through a network card.
type CardUsage struct {
	Name            string `json:"name"` // the host's, or the MAC address of a guest's
	ReceivedBytes   int64  `json:"received_bytes"`
	SentBytes       int64  `json:"sent_bytes"`
	ReceivedPackets int64  `json:"received_packets"`
	SentPackets     int64  `json:"sent_packets"`
	Errors          int64  `json:"errors"`
	Dropped         int64  `json:"dropped"`
}

// Measurer says what this node and its guests have taken.
type Measurer interface {
	Usage(ctx context.Context) (NodeUsage, error)
	// PeerUsage is what the other node says of itself.
	PeerUsage(ctx context.Context) (NodeUsage, error)
}

func (b *Backend) usageRoutes(mux *routes) {
	mux.HandleFunc("GET /v1/usage", reply(b, func(r *http.Request) (any, error) {
		if r.URL.Query().Get("peer") == "true" {
			return b.Measurer.PeerUsage(r.Context())
		}
		return b.Measurer.Usage(r.Context())
	}))
}

// Usage is what the agent's node and its guests have taken.
func (c *Client) Usage(ctx context.Context) (out NodeUsage, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/usage", nil, &out)
}

// PeerUsage is that of the other node.
func (c *Client) PeerUsage(ctx context.Context) (out NodeUsage, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/usage?peer=true", nil, &out)
}
