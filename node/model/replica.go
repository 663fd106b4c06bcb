package model

// States of the standby, the pre-started QEMU that waits to take over a guest.
const (
	StandbyReady    = "ready"
	StandbyStarting = "starting"
	StandbyOff      = "off"
)

// Kinds of state that a replica falls back to if an operator promotes it while it is not in sync.
const (
	FallbackCheckpoint = "checkpoint" // the last checkpoint: memory, device state and disks
	FallbackDisks      = "disks"      // the last consistent state of the disks
	FallbackNothing    = "nothing"    // a resync overwrote part of the disks, and no older state is retained
)
