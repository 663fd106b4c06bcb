package checkpoint

import (
	"context"
	"log/slog"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/vm"
	"vmctl/vm/memory"
	"vmctl/vm/nbd"
)

// ReplicaState decides whether the peer may fail over to its replica.
type ReplicaState interface {
	// IsOutdated reports whether the replica is durably outdated now.
	IsOutdated() bool
	// MarkOutdated durably marks the replica outdated, so that the guest may continue without it; see
	// mirror.Options.MarkReplicaOutdated.
	MarkOutdated(ctx context.Context) error
	// MarkInSync is called when the replica is in sync: after the first checkpoint is committed or, for
	// a guest without checkpoints, after the disks are resynced.
	MarkInSync(ctx context.Context) error
	// MarkBootable is called when the disks are in sync and the peer has no checkpoint. It reports
	// whether it has enabled a failover that boots the guest.
	MarkBootable(ctx context.Context) (bool, error)
}

// GuestHold keeps a guest stopped while it has no mirrors.
type GuestHold interface {
	// IsHoldingGuest reports whether the caller keeps the guest stopped, with no write in flight, and holds its run state lock.
	IsHoldingGuest() bool
	// OnDisksInSync is called on each link once the disks are in sync, before the first checkpoint.
	OnDisksInSync()
}

// DiskPolicy has the settings of disk replication that can change while the guest runs.
type DiskPolicy interface {
	// ResyncRate returns the limit in bytes per second, or 0 for none.
	ResyncRate() int64
	// MayDeferFlush is mirror.Options.MayDeferFlush.
	MayDeferFlush() bool
	// IsPausedForCheckpoints is mirror.Options.HasCheckpoints.
	IsPausedForCheckpoints() bool
}

// CheckpointPolicy decides when the next checkpoint is taken, and what it carries besides the guest's state.
type CheckpointPolicy interface {
	// OutputBufferingBudget returns the allowed cost of output buffering, or the zero value if output is not buffered.
	OutputBufferingBudget() OutputBufferingBudget
	// MigrationThrottle returns the checkpoint interval and throttling for a live migration in progress.
	MigrationThrottle() MigrationThrottle
	// IsMigrationRound reports whether a failover must not resume the next checkpoint.
	IsMigrationRound() bool
	// Connections returns the guest's open network connections.
	Connections() []byte
	// ClockLag returns the time that the guest's clock has lost in pauses.
	ClockLag() time.Duration
}

// MemoryBudget is the memory that this host can spare for the dirty page buffers of all guests.
type MemoryBudget interface {
	// Spare returns how many bytes this guest's buffer may grow by.
	Spare() int64
	// Spend deducts the growth of the buffer.
	Spend(bytes int64)
}

// ProtectorConfig describes the guest to protect.
type ProtectorConfig struct {
	UUID    string
	Epoch   uint64
	RAMPath string // path of the RAM file; empty for disk replication without checkpoints
	// SyncVideoRAM, if set, copies memory that is private to QEMU into the RAM file while the guest
	// is paused. It returns ErrCaptureNotReady if the guest cannot be captured at the moment.
	SyncVideoRAM        func(ctx context.Context) error
	RAMSize             int64
	DirtyPageLog        *memory.DirtyLog // tracks the RAM file; if nil, every checkpoint hashes all memory
	SpecHash            []byte           // hash of the spec that the device state belongs to
	SequenceCounterPath string           // path of the sequence counter file
	Disks               []MirroredDisk
	// CheckSource is mirror.Options.CheckSource.
	CheckSource func(context.Context) error
	// SyncFlash is mirror.Disk.SyncFlash.
	SyncFlash func() error
	// DiskFiles returns the current paths of the disk images. It may be nil.
	DiskFiles          func() []string
	Mirror             DiskMirror                     // mirrors Disks
	Discarder          ImageDiscarder                 // if nil, the guest's discards free no space
	DiskPolicy         DiskPolicy                     // if nil, resyncs have no rate limit and every flush waits for the peer
	MirrorTargetSocket string                         // Unix socket on which the replicator serves the mirror
	NBDSocket          string                         // Unix socket on which QEMU exports the disks
	PingQEMU           nbd.Ping                       // for connections to NBDSocket; may be nil
	ResyncBitmapFile   mirror.ResyncBitmapFileOptions // where the map of out-of-sync chunks is stored
	ActivityLog        *ActivityLogConfig             // if nil, every start of the mirrors causes a full resync
	Machine            Machine
	BandwidthArbiter   *replica.BandwidthArbiter // shares the link with this node's other guests; may be nil
	PauseSerializer    *GuestPauseSerializer     // serializes the pauses of this node's guests

	// Output buffers the guest's network output. It is nil if output is never buffered.
	Output OutputBuffer
	// FlushGate learns of the guest's writes and flushes. It may be nil.
	FlushGate FlushGate
	// CheckpointPolicy is nil without checkpoints, or if they always use the normal settings and carry nothing else.
	CheckpointPolicy CheckpointPolicy
	// Hold is nil if the guest is never held.
	Hold GuestHold
	// Memory is nil if the host's spare memory is unknown.
	Memory MemoryBudget
	// Replica is needed with disks and with checkpoints.
	Replica ReplicaState
	// Outdated means that the peer's replica is durably outdated or does not exist when the
	// Protector is created. Only then may guest writes complete without the replica before the
	// first connection.
	Outdated bool
	Log      *slog.Logger

	ackDeadline      time.Duration // for tests; sets mirror.Options.AckTimeout; 0 for the default
	testAckTimeout   time.Duration // for tests; replaces ackTimeout unless 0
	testPauseTimeout time.Duration // for tests; replaces pauseTimeout unless 0
}

// replicatorDisks returns the disk descriptions for the replicator.
func (c *ProtectorConfig) replicatorDisks() []mirror.Disk {
	var disks []mirror.Disk
	export := c.NBDSocket
	for _, d := range c.Disks {
		var syncFlash func() error
		if d.IsFlash {
			syncFlash = c.SyncFlash
		}

		disks = append(disks, mirror.Disk{
			Name: d.Name, Size: d.Size, Socket: c.MirrorTargetSocket, RequestLog: vm.RequestLogExport(d.Name), DropsFUA: d.DropsFUA,
			SyncFlash: syncFlash,
			OpenLiveDisk: func(ctx context.Context) (mirror.LiveDiskReader, error) {
				return nbd.DialQEMU(ctx, export, d.Name, c.PingQEMU)
			},
		})
	}
	return disks
}
