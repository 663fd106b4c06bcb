package api

// Values of Fallback.To.
const (
	FallbackCheckpoint = "checkpoint" // the last checkpoint: memory, device state and disks
	FallbackDisks      = "disks"      // the last consistent state of the disks
	FallbackNothing    = "nothing"    // a resync overwrote part of the disks, and no older state is retained
)

// Fallback is the state from which a guest would start if a user promoted a replica that is not in
// sync. Such a promotion never happens automatically.
type Fallback struct {
	To         string   `json:"to"`
	Time       *Time    `json:"time,omitempty"`        // time of the fallback state
	AgeSeconds *float64 `json:"age_seconds,omitempty"` // age of the fallback state
	Bytes      int64    `json:"bytes"`                 // disk space that the fallback state uses on the peer
	// Unflushed is set if the replica's host lost power or crashed while the disks were being
	// written. Up to one second of the last writes is then missing.
	Unflushed bool `json:"unflushed,omitempty"`
}
