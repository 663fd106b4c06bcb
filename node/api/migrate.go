package api

import "context"

// Migration is the progress or result of migrating a guest to another node.
type Migration struct {
	VM       string  `json:"vm"`
	From     string  `json:"from"`
	To       string  `json:"to"`
	Phase    string  `json:"phase"`    // current phase; "done" once the guest runs on the destination, "checked" after a dry run
	Progress float64 `json:"progress"` // disk copy progress, 0 to 1
	// RemainingSeconds is the estimated time left for the disk copy, omitted if unknown.
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"`

	Stopped          bool    `json:"stopped,omitempty"` // the guest is stopped and stays stopped
	Paused           bool    `json:"paused,omitempty"`  // the user has paused the guest
	MemoryProgress   float64 `json:"memory_progress"`   // memory copy progress, 0 to 1; starts after the disks
	SentBytes        int64   `json:"sent_bytes"`        // memory sent
	Rounds           int     `json:"rounds"`            // number of pre-copy rounds
	WrittenPerSecond int64   `json:"written_bytes_per_second"`
	LinkPerSecond    int64   `json:"link_bytes_per_second"` // bytes of guest memory sent per second, counted before any compression
	Slowdown         float64 `json:"slowdown"`              // fraction of time for which the migration pauses or throttles the guest, 0 to 1
	// ExpectedDowntimeSeconds is the estimated downtime if the switchover happened now.
	// DowntimeSeconds is the measured downtime, up to the moment when this node learned that the
	// guest runs on the destination.
	ExpectedDowntimeSeconds float64 `json:"expected_downtime_seconds,omitempty"`
	DowntimeSeconds         float64 `json:"downtime_seconds,omitempty"`

	Phases   []MigrationPhase `json:"phases"` // completed phases
	Warnings []string         `json:"warnings,omitempty"`
}

// MigrationPhase is a completed phase of a migration and its duration.
type MigrationPhase struct {
	Phase   string  `json:"phase"`
	Seconds float64 `json:"seconds"`
}

// Final values of Migration.Phase.
const (
	MigrationDone    = "done"
	MigrationChecked = "checked"
)

// Over reports whether the migration or dry run has finished.
func (m Migration) Over() bool { return m.Phase == MigrationDone || m.Phase == MigrationChecked }

// MigrationOptions holds the parameters of a migration.
type MigrationOptions struct {
	To string `json:"to,omitempty"` // the destination; by default the node of the replica, or the best one
	// Protect keeps replicating the guest after the migration. A live migration uses the same
	// checkpoints as protection level resume, and without Protect an unprotected guest loses its
	// replica afterwards.
	Protect bool `json:"protect"`
	DryRun  bool `json:"dry_run"` // only run the checks
	// TimeoutSeconds limits the time until the guest is paused for the switchover; 0 means no
	// limit.
	TimeoutSeconds float64 `json:"timeout_seconds"`
	Force          bool    `json:"force"`               // skip the check that one node alone could run all protected guests
	KeepHome       bool    `json:"keep_home,omitempty"` // the guest's home does not move with it

	Mode string `json:"mode"` // MovePrecopy (default), MoveStopped or MovePostcopy
	// DowntimeSeconds is the target downtime. MaxDowntimeSeconds is the downtime that is accepted
	// if the target cannot be reached.
	DowntimeSeconds    float64 `json:"downtime_seconds"`
	MaxDowntimeSeconds float64 `json:"max_downtime_seconds"`
	MaxSlowdown        float64 `json:"max_slowdown"`  // limit on the fraction of time for which the guest is paused or throttled, 0 to 0.9
	MaxBandwidth       int64   `json:"max_bandwidth"` // bytes per second while the guest runs; 0 means unlimited
}

// Migration modes.
const (
	MovePrecopy  = "precopy"  // the guest runs while it is copied
	MoveStopped  = "stop"     // the guest is paused for the whole copy
	MovePostcopy = "postcopy" // the guest runs on the destination before its memory has arrived
)

// Defaults and limits of MigrationOptions.
const (
	DefaultDowntime    = 0.1 // seconds
	DefaultMaxDowntime = 2
	maxAllowedDowntime = 15 // seconds; after a longer pause, the guest resumes on the source node
	minBandwidth       = 1 << 20
)

// Check fills in defaults and validates the options.
func (o *MigrationOptions) Check() error {
	if o.Mode == "" {
		o.Mode = MovePrecopy
	}
	if o.DowntimeSeconds == 0 {
		o.DowntimeSeconds = DefaultDowntime
		if o.MaxDowntimeSeconds > 0 {
			o.DowntimeSeconds = min(DefaultDowntime, o.MaxDowntimeSeconds)
		}
	}
	if o.MaxDowntimeSeconds == 0 {
		o.MaxDowntimeSeconds = max(DefaultMaxDowntime, o.DowntimeSeconds)
	}
	switch {
	case o.Mode != MovePrecopy && o.Mode != MoveStopped && o.Mode != MovePostcopy:
		return Errorf(Usage, "unknown mode %q: use %s, %s or %s", o.Mode, MovePrecopy, MoveStopped, MovePostcopy)
	case !(o.TimeoutSeconds >= 0 && o.DowntimeSeconds > 0 && o.MaxDowntimeSeconds > 0):
		return Errorf(Usage, "the timeout and the downtimes must not be negative")
	case o.MaxDowntimeSeconds < o.DowntimeSeconds:
		return Errorf(Usage, "a longest downtime of %v s is shorter than the downtime aimed at, %v s", o.MaxDowntimeSeconds, o.DowntimeSeconds)
	case o.MaxDowntimeSeconds > maxAllowedDowntime:
		return Errorf(Usage, "a downtime of %v s is above %d s: for milliseconds write 100ms, for more use mode %s",
			o.MaxDowntimeSeconds, maxAllowedDowntime, MoveStopped)
	case !(o.MaxSlowdown >= 0 && o.MaxSlowdown <= 0.9):
		return Errorf(Usage, "the slowdown must be between 0 and 90 %%")
	case o.MaxBandwidth != 0 && o.MaxBandwidth < minBandwidth:
		return Errorf(Usage, "a bandwidth of %d bytes a second is too low: use 1M or more, or the copy would never end", o.MaxBandwidth)
	}
	return nil
}

func (b *Backend) migrate(r request, options MigrationOptions, onProgress func(Migration)) (Migration, error) {
	if err := RequireAdmin(r.Context(), "migrate "+r.guest()+": protect changes its protection level"); err != nil && options.Protect {
		return Migration{}, err
	}
	return b.Migrate(r.Context(), r.guest(), options, onProgress)
}

// Migrate migrates a guest to another node. It calls onProgress with each progress update, and finally
// with the result. If ctx is done before the destination owns the guest, the guest stays on its current
// node.
func (c *Client) Migrate(ctx context.Context, guestName string, options MigrationOptions, onProgress func(Migration) error) (Migration, error) {
	last, err := streamGuestCall(ctx, c, guestName, "migrate", options, onProgress)
	if err == nil && !last.Over() {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the migration").
			WithHint("`vmctl vm show %s` shows where the guest is.", guestName)
	}
	return last, err
}
