package migrate

import (
	"fmt"
	"strings"
	"time"
)

// Status is the progress or result of a migration.
type Status struct {
	Phase     Phase
	Completed []PhaseDuration
	Warnings  []string

	Offline bool // the migration is offline
	Paused  bool // the user has paused the guest, which stays paused

	Disks                DiskProgress
	MemoryFractionCopied float64 // fraction of the memory copied
	SentBytes            int64   // bytes of guest memory sent

	Rounds           int
	DirtyRate        int64 // bytes per second
	LinkRate         int64 // bytes per second
	Slowdown         float64
	ExpectedDowntime time.Duration
	// Downtime is the time from pausing the guest until the source learned that the guest runs on
	// the destination. It is 0 if it was not measured.
	Downtime time.Duration
}

// Summary returns one line that describes a completed migration: its duration, downtime and phases.
func (s Status) Summary(guestName, destination string) string {
	var parts []string
	total := time.Duration(0)
	for _, p := range s.Completed {
		parts = append(parts, fmt.Sprintf("%s %.2f s", p.Phase, p.Took.Seconds()))
		total += p.Took
	}
	text := fmt.Sprintf("migrated %s to node %s in %.1f s", guestName, destination, total.Seconds())
	if s.Downtime > 0 {
		text += fmt.Sprintf("; the downtime was %.2f s", s.Downtime.Seconds())
	}
	if s.SentBytes > 0 {
		text += fmt.Sprintf("; %.1f MB of its memory were sent", float64(s.SentBytes)/1e6)
	}
	if s.Rounds == 1 {
		text += " in 1 round"
	} else if s.Rounds > 0 {
		text += fmt.Sprintf(" in %d rounds", s.Rounds)
	}
	return text + ": " + strings.Join(parts, ", ")
}

// FailureOutcome says what became of the guest in a failed migration.
type FailureOutcome string

// The possible outcomes of a failed migration.
const (
	// Aborted means that the migration was rolled back without transferring ownership.
	Aborted FailureOutcome = "aborted"
	// Removed means that the user removed the guest during the migration.
	Removed FailureOutcome = "removed"
	// MemoryLost means that the destination owns the guest, but did not receive all of its memory.
	MemoryLost FailureOutcome = "memory lost"
	// ActivationUnconfirmed means that the source no longer owns the guest, and that the
	// destination has not reported it as activated.
	ActivationUnconfirmed FailureOutcome = "activation unconfirmed"
	// MemoryUnconfirmed means that the destination became unreachable during post-copy. The guest
	// may still depend on the source.
	MemoryUnconfirmed FailureOutcome = "memory unconfirmed"
)

// Error describes a migration that failed after it had reserved capacity on the destination.
type Error struct {
	Outcome FailureOutcome
	Message string
	Hint    string // what the user can do, or ""
}

func (e *Error) Error() string { return e.Message }

// GuestRemovedError returns the error for a guest that was removed during its migration.
func GuestRemovedError(guest string) error {
	return &Error{Outcome: Removed, Message: fmt.Sprintf("migrate %s: it was removed during the migration", guest)}
}

func (m *machine) errorf(outcome FailureOutcome, hint, format string, args ...any) error {
	return &Error{Outcome: outcome, Message: "migrate " + m.Guest + ": " + fmt.Sprintf(format, args...), Hint: hint}
}

// Phase is a stage of a migration.
type Phase string

// The phases of a migration, in order.
const (
	PreMigration Phase = "pre-migration" // check everything that could fail later
	Reservation  Phase = "reservation"   // the destination reserves space for the guest
	PreCopy      Phase = "pre-copy"      // copy disks and memory while the guest runs
	StopAndCopy  Phase = "stop-and-copy" // pause the guest and copy the remainder
	Commitment   Phase = "commitment"    // transfer ownership in one durable step
	Activation   Phase = "activation"    // resume the guest on the destination
	PostCopy     Phase = "post-copy"     // post-copy mode only: fetch memory while the guest runs
)

// The final states of a migration that has not failed.
const (
	Done         Phase = "done"    // the destination has the guest
	DryRunPassed Phase = "checked" // a dry run found no problem
)

// PhaseDuration is a completed phase of a migration and its duration.
type PhaseDuration struct {
	Phase Phase
	Took  time.Duration
}

// phaseTimeline records the phases of a migration. The zero value has not started.
type phaseTimeline struct {
	completed []PhaseDuration
	phase     Phase
	began     time.Time
}

// Enter ends the current phase and begins the given one.
func (c *phaseTimeline) Enter(phase Phase, now time.Time) {
	if c.phase != "" {
		c.completed = append(c.completed, PhaseDuration{c.phase, now.Sub(c.began)})
	}
	c.phase, c.began = phase, now
}

// End ends the last phase.
func (c *phaseTimeline) End(now time.Time) { c.Enter("", now) }

// Phase returns the current phase, or "" if there is none.
func (c *phaseTimeline) Phase() Phase { return c.phase }

// Completed returns the completed phases in order.
func (c *phaseTimeline) Completed() []PhaseDuration { return c.completed }
