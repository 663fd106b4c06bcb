package records

import "slices"

// Takeover is a new owner's statement of what it has kept of the writes that its replica received from the
// former owner. It is made only when those writes are durable. The former owner cannot know this by itself: its
// replica may have been in sync, and then have been rolled back to a checkpoint.
type Takeover struct {
	Epoch uint64     `msgpack:"epoch"` // the former owner's epoch
	Kept  KeptWrites `msgpack:"kept"`
}

// KeptWrites says which of a replica's writes a takeover has kept.
type KeptWrites string

// Values of KeptWrites.
const (
	KeptAll          KeptWrites = "all"
	KeptToCheckpoint KeptWrites = "checkpoint" // a rollback or a power cut has cost writes, as the guest's protection level allows
	KeptUnknown      KeptWrites = "unknown"    // a resync was incomplete, or the replica may have lost any of its last writes
)

// maxTakeovers limits Guest.Takeovers. A former owner whose epoch is not listed keeps its disks.
const maxTakeovers = 8

// KeptOf returns what the takeover that ended an epoch has kept, or "" if its owner has not said so.
func (r Guest) KeptOf(epoch uint64) KeptWrites {
	if i := slices.IndexFunc(r.Takeovers, func(t Takeover) bool { return t.Epoch == epoch }); i >= 0 {
		return r.Takeovers[i].Kept
	}
	return ""
}

// AddTakeover lists a takeover in the record, unless its epoch is listed already.
func (r *Guest) AddTakeover(t Takeover) {
	if r.KeptOf(t.Epoch) == "" {
		r.Takeovers = slices.Concat(r.Takeovers[max(0, len(r.Takeovers)+1-maxTakeovers):], []Takeover{t})
	}
}
