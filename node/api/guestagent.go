package api

// GuestAgent is the status of the QEMU guest agent. ClockBehindSeconds is how far the guest's clock
// lagged the host's at the last response; it is negative if the guest's clock was ahead.
type GuestAgent struct {
	Answers            bool     `json:"answers"`
	Reason             string   `json:"reason,omitempty"`
	Seen               *Time    `json:"seen"`
	ClockBehindSeconds *float64 `json:"clock_behind_seconds"`
}
