package migrate

import "time"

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
