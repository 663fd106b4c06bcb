package scheduler

import (
	"time"

	"vmctl/ha"
)

// Action is an instruction to the caller of Step, which must execute actions in list order.
type Action interface{ action() }

// Start tells the caller to make one attempt to start the guest, as soon as its lease allows. The
// caller answers with Guest (with Running set), StartFailed or Exited, even if the user no longer
// wants the guest running. If the epoch has changed, the caller drops the action.
type Start struct {
	ID    ha.GuestID
	Epoch uint64
	How   StartMethod // Resume or Restart
	// Counts is set if a failure within Timing.StableAfter must be reported as StartFailed
	// rather than handled by the guest's restart policy.
	Counts bool
	Reason string
}

// IsFailedStart reports whether a guest that failed after running for ran counts as having failed
// to start.
func (s Start) IsFailedStart(ran time.Duration, t Timing) bool {
	return s.Counts && ran < t.StableAfter
}

// PersistGaveUp durably stores why the planner gave up on a guest, for the next planner to read. An
// empty GaveUp clears the stored reason.
type PersistGaveUp struct {
	ID     ha.GuestID
	GaveUp string
}

// StartFailback tells the caller to live-migrate the running guest to its home node, and to answer
// with FailbackDone.
type StartFailback struct {
	ID ha.GuestID
	To string
}

// Alarm is emitted once when a condition begins (On is true) and once when it ends.
type Alarm struct {
	Kind Kind
	ID   ha.GuestID
	On   bool
	Text string
}

// Note explains why something is being done, or is not done yet. It is emitted whenever the
// explanation changes.
type Note struct {
	ID   ha.GuestID
	Word Kind
	Text string
}

// Kind is the machine-readable name of an alarm or a note.
type Kind string

// Values of Kind.
const (
	// Alarms.
	KindRecoveryFailed Kind = "recovery-failed" // every start attempt failed
	KindRecoveryLeft   Kind = "recovery-left"   // the policy leaves the start to the user

	// Notes.
	KindRecoveryWaits     Kind = "recovery-waits"     // waiting for other guests
	KindRecoveryStarts    Kind = "recovery-starts"    // a start begins
	KindRecoveryUnordered Kind = "recovery-unordered" // starting although a dependency is not running
	KindResumeFailed      Kind = "resume-failed"      // booting although there was a checkpoint
	KindRecoveryRetry     Kind = "recovery-retry"     // a start failed and will be retried
	KindFailbackWaits     Kind = "failback-waits"     // a failback is waiting
	KindFailbackStarts    Kind = "failback-starts"    // a failback begins
	KindFailbackDone      Kind = "failback-done"      // a failback succeeded
	KindFailbackFailed    Kind = "failback-failed"    // a failback failed
)

func (Start) action()         {}
func (PersistGaveUp) action() {}
func (StartFailback) action() {}
func (Alarm) action()         {}
func (Note) action()          {}
