package vm

import "vmctl/vm/life"

// What a machine tells of its guest; package life explains each.
type (
	RunState   = life.RunState
	Event      = life.Event
	EventKind  = life.EventKind
	Exit       = life.Exit
	ExitReason = life.ExitReason
)

// Their values.
const (
	ExitShutdown     = life.ExitShutdown
	ExitStopped      = life.ExitStopped
	ExitSignaled     = life.ExitSignaled
	ExitPanicked     = life.ExitPanicked
	ExitSilent       = life.ExitSilent
	ExitCrashed      = life.ExitCrashed
	ExitRevoked      = life.ExitRevoked
	ExitIsolated     = life.ExitIsolated
	ExitFailed       = life.ExitFailed
	ExitLost         = life.ExitLost
	StateStopped     = life.StateStopped
	StateRunning     = life.StateRunning
	StatePaused      = life.StatePaused
	StateShutdown    = life.StateShutdown
	StateSuspended   = life.StateSuspended
	StateIOError     = life.StateIOError
	StatePanicked    = life.StatePanicked
	EventRunState    = life.EventRunState
	EventShutdown    = life.EventShutdown
	EventReset       = life.EventReset
	EventPanicked    = life.EventPanicked
	EventUnplugged   = life.EventUnplugged
	EventExited      = life.EventExited
	EventMonitorLost = life.EventMonitorLost
)
