package migrate

import (
	"context"
	"time"
)

// Source gives access to the migrating guest on the source node.
type Source interface {
	State() SourceGuestState
	// Await waits until test returns true or ctx is done. test must not block.
	Await(ctx context.Context, test func(SourceGuestState) bool) error
	// DescribeStateAfterAbort describes a guest that does not run normally after an aborted migration, for
	// example because it is frozen. suffix is appended to the error message, and hint tells the
	// user what to do. Both are empty if there is nothing to add.
	DescribeStateAfterAbort() (suffix, hint string)
}

// SourceGuestState is the guest's state on the source at one moment.
type SourceGuestState struct {
	Owned     bool // the source owns the guest
	Removed   bool
	Running   bool // the guest has a QEMU process, which may be paused
	ShouldRun bool // the desired state is running
	Paused    bool
	// UnpauseAfterMigration is set if the migration, not the user, paused the guest. The guest is then
	// unpaused when the migration ends.
	UnpauseAfterMigration bool

	Replication   ReplicationStream // nil until replication has started
	InSync        bool              // the destination's replica is complete
	ResyncFailure string            // why the replica cannot be brought in sync, or ""
	Compat        QEMUCompatCheckResult
}

// QEMUCompatCheckResult is the result of the check whether the destination's QEMU can load the
// guest's state.
type QEMUCompatCheckResult struct {
	Passed  bool
	Refused bool
	Problem string // why the state was refused or the check could not run; "" while it is pending
}

// ReplicationStream is the stream of disk writes and memory checkpoints from a running guest to the
// destination. Each checkpoint is one pre-copy round.
type ReplicationStream interface {
	DiskProgress() DiskProgress
	MemoryProgress() MemoryProgress
	// Watch returns the latest round, its sequence number or 0 if there is none yet, and a channel
	// that is closed when the next round completes.
	Watch() (latest PreCopyRound, sequence uint64, next <-chan struct{})
	// LastPause returns when the guest was paused for the latest round.
	LastPause() time.Time
	// RoundAbandonedSince reports whether, and why, a pre-copy round that began after since was abandoned
	// because the guest dirtied memory too fast.
	RoundAbandonedSince(since time.Time) (why string, overrun bool)
}

// DiskProgress is the progress of the disk copy.
type DiskProgress struct {
	Fraction         float64 // 0 to 1
	RemainingSeconds float64 // 0 if unknown
}

// MemoryProgress is the progress of the memory copy.
type MemoryProgress struct {
	Pages, TotalPages uint64 // pages sent so far in the current round, and the round's total
	Bytes             uint64 // bytes sent since replication started, which may be before the migration
}

// CapacityReserver checks that the destination can run the guest, reserves capacity there, and
// releases the reservation if the migration is aborted.
type CapacityReserver interface {
	// Check returns an error if the guest could not run on the destination. It changes nothing.
	Check(ctx context.Context) (warnings []string, err error)
	// Reserve records the migration, which makes the destination reserve space. It also starts the
	// replication that a live migration needs, or blocks starts of a stopped guest. If Reserve
	// fails, there is nothing to release.
	Reserve(ctx context.Context, kind Kind) error
	// CheckCapacity returns an error if the destination lacks the capacity that Reserve has
	// reserved.
	CheckCapacity(ctx context.Context) error
	// Release drops the reservation, and restores the protection level and run state that the guest
	// had before Reserve. It may be called repeatedly. If it fails, the node retries in the
	// background.
	Release() error
}

// Throttler controls how fast the guest is replicated.
type Throttler interface {
	// SetThrottle sets the throttling of a migration. nil restores the guest's normal replication.
	SetThrottle(*ThrottleSettings)
	UpdateThrottle(change func(*ThrottleSettings))
}

// ThrottleSettings is the speed of replication during a migration.
type ThrottleSettings struct {
	Interval    time.Duration // between rounds; 0 for the guest's normal interval
	Slowdown    float64       // fraction of time that the guest is paused
	MaxSlowdown float64
	Rate        int64 // bytes per second while the guest runs; 0 for no limit
}

// PreCopySource performs the source node's steps of a pre-copy migration.
type PreCopySource interface {
	// Pause pauses the guest for the whole migration and returns the time of the pause. It returns
	// the zero time if the guest's CPUs were already stopped.
	Pause(ctx context.Context) (time.Time, error)
	// SwitchOver sends the last round and transfers ownership. It calls onPhase with Commitment
	// before the transfer, and with Activation once the transfer is confirmed. If it fails before
	// the transfer, the guest resumes on the source.
	SwitchOver(ctx context.Context, onPhase func(Phase)) error
}

// PostCopySource performs the source node's steps of a post-copy migration.
type PostCopySource interface {
	// SwitchOverPostCopy is like PreCopySource.SwitchOver, but sends no memory. It also calls
	// onPhase with StopAndCopy when the guest is paused.
	SwitchOverPostCopy(ctx context.Context, onPhase func(Phase)) error
	// ServedBytes returns the amount of memory served in all post-copy migrations of the guest.
	ServedBytes() int64
	// IsServing reports whether the source still holds memory for the destination to fetch.
	IsServing() bool
}

// OfflineSource performs the source node's steps of migrating a stopped guest.
type OfflineSource interface {
	// ReuseReplica reports whether the destination's replica is usable without a copy.
	ReuseReplica(ctx context.Context) bool
	// CopyDisks copies the disk data that the destination lacks.
	CopyDisks(ctx context.Context, progress func(DiskProgress)) error
	// TransferStopped transfers ownership, unless the guest has been started.
	TransferStopped(ctx context.Context) error
	// TakeBack makes the source the owner again, if the destination has failed after the transfer and a failover is possible.
	TakeBack(ctx context.Context) error
	// AllowStart lets the guest be started again. Reserver.Reserve blocks starts during an offline
	// migration.
	AllowStart()
}

// Destination is the node that receives the guest.
type Destination interface {
	IsReachable() bool
	// Standby reports whether the destination has yet to start a standby QEMU for the guest, and
	// why its latest attempt failed, if it did.
	Standby() (pending bool, failure string)
	// Connect returns a connection for polling the guest's state. The caller must close it.
	Connect() DestinationClient
	// AwaitDiskFiles waits briefly until the destination has moved each disk that has a user-chosen
	// location (the disk option path=) to that location. It returns a warning for each disk that is
	// not there yet.
	AwaitDiskFiles(ctx context.Context) (warnings []string)
}

// DestinationClient queries the destination node for the state of the migrating guest.
type DestinationClient interface {
	Guest(ctx context.Context) (DestinationGuestState, error)
	Close()
}

// DestinationGuestState is the guest's state as the destination reports it.
type DestinationGuestState struct {
	Owned      bool // the destination owns the guest
	TakingOver bool // the destination has not finished taking the guest over
	HasProcess bool
	Running    bool
	Paused     bool
	Booted     bool // the guest was booted from its disks instead of being resumed
	StaysOff   bool // the guest has no process, and is not meant to run

	Fetching bool    // post-copy is in progress
	Fetched  float64 // fraction of the memory that has arrived, while Fetching
}

// Observer is told how a migration proceeds. Calls never overlap, but may come from different
// goroutines. Neither Failed nor Completed is called for a dry run or if the checks fail.
type Observer interface {
	Progress(Status)
	Failed(Status, error)
	Completed(Status)
}
