package watchdog

// request is a JSON packet from an agent. Fields may be added but never changed.
type request struct {
	// Watch is the configuration file of a guard to monitor. If it is empty, the daemon only
	// returns its state.
	Watch string `json:"watch,omitempty"`
	// LeaseSeconds is the lease duration. Zero leaves it unchanged.
	LeaseSeconds float64 `json:"lease_seconds,omitempty"`
}

// DaemonState is the daemon's reply to every request.
type DaemonState struct {
	Device         string  `json:"device"`
	Armed          bool    `json:"armed"`
	Guests         int     `json:"guests"`          // number of monitored guests
	TimeoutSeconds float64 `json:"timeout_seconds"` // the device's timeout; 0 unless armed
	LateSeconds    float64 `json:"late_seconds"`    // by how much a watchdog reset would miss the earliest start of a failover; 0 if it is in time
	NoWayOut       bool    `json:"no_way_out"`      // the device cannot be disarmed
	Feeds          uint64  `json:"feeds"`
	Failure        string  `json:"failure,omitempty"` // last device error
	Refused        string  `json:"refused,omitempty"` // why the requested guard is not monitored
	// ShortestLeaseSeconds is the shortest lease with which the device resets the host before a
	// failover can begin, or 0 if the device was never opened.
	ShortestLeaseSeconds float64 `json:"shortest_lease_seconds,omitempty"`
}

// maxPacket limits the packet size in both directions.
const maxPacket = 8 << 10
