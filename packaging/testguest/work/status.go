package work

import "time"

// GuestStatus is the JSON document that the guest serves over HTTP and on UDP port 7.
type GuestStatus struct {
	Token   string               `json:"token"`
	Counter uint64               `json:"counter"`
	Chain   string               `json:"chain"`
	Boots   uint32               `json:"boots"`          // boots since the disk was empty, including this one
	Uptime  float64              `json:"uptime_seconds"` // by the guest's clock
	Broken  bool                 `json:"broken"`
	Reason  string               `json:"reason,omitempty"`
	Memory  MemoryWorkloadStatus `json:"memory"`
	Disk    DiskLogStatus        `json:"disk"`
	Clock   time.Time            `json:"clock"`
	// Sizes maps disk names to their sizes in bytes, as the guest's kernel sees them.
	Sizes map[string]int64 `json:"sizes"`
}

// MemoryWorkloadStatus reports the size of the workload's memory and the number of pages rewritten.
type MemoryWorkloadStatus struct {
	Pages   uint64 `json:"pages"`
	Written uint64 `json:"written"`
}

// DiskLogStatus reports the progress of the on-disk logs.
type DiskLogStatus struct {
	Disks   int    `json:"disks"`
	Records uint64 `json:"records"` // records written since the disk was empty
	Counter uint64 `json:"counter"` // workload step at which the last record was written; 0 if that was in an earlier boot
}

// ProgressDatagram is the JSON message that the guest sends over UDP after every step of its
// workload. Tests capture these messages to see when and where the guest runs.
type ProgressDatagram struct {
	Token   string `json:"token"`
	Counter uint64 `json:"counter"`
	Chain   string `json:"chain"`
	Broken  bool   `json:"broken"`
	Clock   int64  `json:"clock"` // guest's wall clock, ns since 1970
}
