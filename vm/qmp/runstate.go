package qmp

import "context"

// The QEMU run states that matter when loading a device state. QEMU has more.
const (
	StateRunning   = "running"
	StatePaused    = "paused"
	StateInMigrate = "inmigrate" // waiting for or loading an incoming state
)

// Status is QEMU's run state. The state is kept as a string, because newer QEMU versions may add
// states.
type Status struct {
	Status  string `json:"status"`
	Running bool   `json:"running"` // the vCPUs are running
}

// QueryStatus returns QEMU's run state.
func QueryStatus(ctx context.Context, c Executor) (Status, error) {
	var s Status
	err := c.Execute(ctx, "query-status", nil, &s)
	return s, err
}

// Stop pauses the guest's vCPUs and flushes its disks, and returns when both are done. Stopping a
// stopped guest is not an error. If a disk cannot be flushed, Stop blocks until ctx ends.
func Stop(ctx context.Context, c Executor) error { return c.Execute(ctx, "stop", nil, nil) }

// Cont resumes a stopped guest.
func Cont(ctx context.Context, c Executor) error { return c.Execute(ctx, "cont", nil, nil) }

// AnnounceSelf makes QEMU announce every NIC's MAC address, so that switches learn the guest's new
// location. QEMU sends five rounds over 0.8 s, but the call returns immediately.
func AnnounceSelf(ctx context.Context, c Executor) error {
	return c.Execute(ctx, "announce-self", struct {
		Initial int `json:"initial"` // ms
		Max     int `json:"max"`     // ms
		Rounds  int `json:"rounds"`
		Step    int `json:"step"` // ms
	}{50, 550, 5, 100}, nil)
}
