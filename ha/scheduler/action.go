package scheduler

import (
	"time"

	"vmctl/ha"
)

// Action is an instruction to the caller of Step, which must execute actions in list order.
type Action interface{ action() }

// AttemptStart tells the caller to make one attempt to start the guest, as soon as its lease
// allows. The caller answers with GuestReport (with Running set), StartFailed or GuestExited, even
// if the user no longer wants the guest running. If the epoch has changed, the caller drops the
// action.
type AttemptStart struct {
	ID    ha.GuestID
	Epoch uint64
	How   StartMethod // Resume or Restart
	// Counts is set if a guest that fails within Timing.StableAfter must be reported with
	// StartFailed. Otherwise the guest's restart policy handles the failure.
	Counts bool
	Reason string
}

// IsFailedStart reports whether a guest that failed after the given uptime counts as having failed
// to start.
func (s AttemptStart) IsFailedStart(uptime time.Duration, timing Timing) bool {
	return s.Counts && uptime < timing.StableAfter
}

// PersistGiveUpReason tells the caller to store durably why the planner stopped trying to start a
// guest, so that the reason survives an agent restart. An empty GaveUp clears the stored reason.
type PersistGiveUpReason struct {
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
	Kind NoticeKind
	ID   ha.GuestID
	On   bool
	Text string
}

// DecisionNote explains to the user why a start or failback is happening, or is not happening yet.
// It is emitted whenever the explanation changes.
type DecisionNote struct {
	ID   ha.GuestID
	Word NoticeKind
	Text string
}

// NoticeKind is the machine-readable name of an alarm or a note.
type NoticeKind string

// Kinds of alarms and notes.
const (
	// Alarms.
	KindRecoveryFailed NoticeKind = "recovery-failed" // every start attempt failed
	KindRecoveryLeft   NoticeKind = "recovery-left"   // the recovery policy leaves the guest stopped until the user starts it

	// Notes.
	KindRecoveryWaits     NoticeKind = "recovery-waits"     // the guest waits for other guests to start first
	KindRecoveryStarts    NoticeKind = "recovery-starts"    // a start begins
	KindRecoveryUnordered NoticeKind = "recovery-unordered" // the guest starts although a guest that it depends on is not running
	KindResumeFailed      NoticeKind = "resume-failed"      // the resume from a checkpoint failed, so the guest boots
	KindRecoveryRetry     NoticeKind = "recovery-retry"     // a start failed and will be retried
	KindFailbackWaits     NoticeKind = "failback-waits"     // a failback is waiting
	KindFailbackStarts    NoticeKind = "failback-starts"    // a failback begins
	KindFailbackDone      NoticeKind = "failback-done"      // a failback succeeded
	KindFailbackFailed    NoticeKind = "failback-failed"    // a failback failed
)

func (AttemptStart) action()        {}
func (PersistGiveUpReason) action() {}
func (StartFailback) action()       {}
func (Alarm) action()               {}
func (DecisionNote) action()        {}
