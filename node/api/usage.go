package api

import (
	"context"
	"net/http"
)

// NodeUsage holds the resource counters of a node and its running guests. The counters only
// increase until the host or guest restarts. Unknown values are omitted.
type NodeUsage struct {
	Node   string       `json:"node"`
	Time   Time         `json:"time"`
	Host   HostUsage    `json:"host"`
	Guests []GuestUsage `json:"guests"`
}

// HostUsage holds a host's resource counters and free capacity.
type HostUsage struct {
	CPUs           int        `json:"cpus"`
	BusySeconds    float64    `json:"busy_seconds"`    // summed over all CPUs, including guest time
	WaitingSeconds float64    `json:"waiting_seconds"` // I/O wait time
	StolenSeconds  float64    `json:"stolen_seconds"`  // steal time, if this host is itself a virtual machine
	MemoryBytes    int64      `json:"memory_bytes"`
	AvailableBytes int64      `json:"available_bytes"`
	MemoryPressure *float64   `json:"memory_pressure,omitempty"` // fraction of the last 10 s in which a task stalled on memory
	Celsius        *float64   `json:"celsius,omitempty"`         // temperature of the hottest sensor
	SpaceBytes     int64      `json:"space_bytes,omitempty"`     // size of the file system with the guests' disks
	SpaceFreeBytes int64      `json:"space_free_bytes"`
	Cards          []NICUsage `json:"cards"`
}

// GuestUsage holds a guest's resource counters since it started on this node.
type GuestUsage struct {
	VM            string      `json:"vm"`
	UUID          string      `json:"uuid"`
	CPUSeconds    float64     `json:"cpu_seconds"` // CPU time of the whole QEMU process
	ResidentBytes int64       `json:"resident_bytes"`
	DiskBytes     int64       `json:"disk_bytes"` // space that the guest's disks use on the host
	CPUs          int         `json:"cpus"`
	Busy          bool        `json:"busy,omitempty"` // an operation such as a snapshot is in progress
	Disks         []DiskUsage `json:"disks"`
	Cards         []NICUsage  `json:"cards"`
	// Dropped lists what the NICs' filters have dropped.
	Dropped []DroppedFrames `json:"dropped,omitempty"`
	// UptimeSeconds is the time since the guest last booted or was restored. It lasts through migrations, and failovers that resume.
	UptimeSeconds float64 `json:"uptime_seconds,omitempty"`
	// MemoryUsed is the fraction of guest memory that is in use, as reported by the guest agent.
	MemoryUsed *float64 `json:"memory_used,omitempty"`
	// CheckpointAge is the age of the newest checkpoint on the partner, in seconds.
	CheckpointAge *float64 `json:"checkpoint_age_seconds,omitempty"`
}

// DiskUsage holds the I/O counters of a guest's disk.
type DiskUsage struct {
	Name         string  `json:"name"`
	ReadBytes    int64   `json:"read_bytes"`
	WrittenBytes int64   `json:"written_bytes"`
	Reads        int64   `json:"reads"`
	Writes       int64   `json:"writes"`
	Flushes      int64   `json:"flushes"`
	ReadSeconds  float64 `json:"read_seconds"` // total time spent on all reads
	WriteSeconds float64 `json:"write_seconds"`
	FlushSeconds float64 `json:"flush_seconds"`
	Failed       int64   `json:"failed"`
}

// NICUsage holds the traffic counters of a NIC.
type NICUsage struct {
	Name            string `json:"name"` // interface name on a host, MAC address for a guest
	ReceivedBytes   int64  `json:"received_bytes"`
	SentBytes       int64  `json:"sent_bytes"`
	ReceivedPackets int64  `json:"received_packets"`
	SentPackets     int64  `json:"sent_packets"`
	Errors          int64  `json:"errors"`
	Dropped         int64  `json:"dropped"`
}

func (b *Backend) showUsage(r request) (NodeUsage, error) {
	if r.flag("peer") {
		return b.Usage.PeerUsage(r.Context())
	}
	return b.Usage.Usage(r.Context())
}

// Usage returns the resource counters of the agent's node and its guests.
func (c *Client) Usage(ctx context.Context) (out NodeUsage, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/usage", nil, &out)
}

// PeerUsage returns the resource counters of the other node and its guests, in a cluster of two.
func (c *Client) PeerUsage(ctx context.Context) (out NodeUsage, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/usage?peer=true", nil, &out)
}
