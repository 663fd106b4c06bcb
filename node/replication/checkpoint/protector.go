package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/vm"
	"vmctl/vm/memory"
)

// Machine is the part of a running QEMU that a Protector needs.
type Machine interface {
	// QueryStatus returns QEMU's run state, such as "running" or "paused".
	QueryStatus(ctx context.Context) (string, error)
	// StopCPUs pauses the guest and flushes its disks. ResumeCPUs resumes the guest.
	StopCPUs(ctx context.Context) error
	ResumeCPUs(ctx context.Context) error
	// SaveDevices returns the device state of the paused guest.
	SaveDevices(ctx context.Context) ([]byte, error)
	// AnnouncePause notifies the guard that the guest is about to be paused for a checkpoint. The
	// guard resumes the guest itself after timeout.
	AnnouncePause(ctx context.Context, id uint64, timeout time.Duration) error
	// EndPause notifies the guard that the pause is over. expired reports whether the guard had
	// already resumed the guest.
	EndPause(ctx context.Context, id uint64) (expired bool, err error)
	// WithRunStateLock runs f while nothing else can change the run state.
	WithRunStateLock(ctx context.Context, f func(context.Context) error) error
}

// ObservedMachine is a Machine that knows from QEMU's events what a checkpoint would otherwise have to query.
type ObservedMachine interface {
	// IsKnownToRun reports whether the guest is running. If it returns false, the run state is unknown.
	IsKnownToRun() bool
	// BlockJobEvents returns a number that has changed by the end of StopCPUs if a mirror job has failed or ended.
	BlockJobEvents() (count uint64, known bool)
	// IsIdle reports whether all vCPUs are asleep at this instant.
	IsIdle() bool
}

var _ ObservedMachine = (*vm.Machine)(nil)

// DiskMirror is QEMU's side of disk replication. It delivers every guest write to the replicator
// before the write completes, and exports the disks for resync.
type DiskMirror interface {
	// Start creates the mirror jobs and exports from scratch. The replicator must already be
	// listening.
	Start(ctx context.Context) error
	// Stop removes everything that Start created. It returns vm.ErrMirrorJobFailed if a mirror has failed.
	// The caller must then call ForceStop, during which the guest must not write.
	Stop(ctx context.Context) error
	ForceStop(ctx context.Context) error
	// Check returns nil if every write to every disk has been mirrored since Start, and the mirrors
	// are still active.
	Check(ctx context.Context) error
	// DiskWaitingForTarget returns a disk whose guest write is waiting for its mirror job to reconnect, or
	// "" if there is none. missing names the disks whose jobs have not reconnected. DiskWaitingForTarget
	// also fails if Check would.
	DiskWaitingForTarget(ctx context.Context, missing []string) (disk string, err error)
}

// OutputBuffer buffers a guest's outgoing network traffic until the peer has the checkpoint that
// produced it.
type OutputBuffer interface {
	// StartBuffering starts output buffering. needsCheckpoint is true if the guest may have sent
	// packets since the last checkpoint. A failover would roll those back, so the replica counts as
	// in sync only after the next checkpoint.
	StartBuffering(ctx context.Context) (needsCheckpoint bool, err error)
	// AssignToCheckpoint is called while the guest is paused, and assigns the output so far to the
	// checkpoint with the given sequence number. It reports whether later output is buffered.
	AssignToCheckpoint(sequence uint64) (buffering bool)
	// FramesToReplay returns the part of a checkpoint's output that the peer sends if it resumes
	// that checkpoint.
	FramesToReplay(sequence uint64) []byte
	// ReleaseCheckpoint sends the output of a checkpoint that the peer has committed.
	ReleaseCheckpoint(sequence uint64)
	// WaitingSince returns a channel that receives the time at which output started to wait for a
	// checkpoint, and then that of some later output. The channel is nil while output is not buffered.
	WaitingSince() <-chan time.Time
}

// MirroredDisk describes a guest disk.
type MirroredDisk struct {
	Name string
	Size int64 // virtual size in bytes
	// DropsFUA is mirror.Disk.DropsFUA.
	DropsFUA bool
	IsFlash  bool
}

// Protector keeps the replica of one running guest up to date. It lives as long as the QEMU
// process, across any number of links to the peer.
type Protector struct {
	config            ProtectorConfig
	log               *slog.Logger
	replicator        *mirror.Replicator                         // nil if the guest has no disks
	diskOwner         *Protector                                 // lends replicator and activity; nil unless this Protector is from WithCheckpoints
	sender            *replica.Sender                            // nil if the guest has no checkpoints
	activity          *activityLogger                            // nil without disks or without a ledger
	quiesced          atomic.Bool                                // the guest is permanently paused and all its writes are mirrored
	final             atomic.Pointer[replica.OutgoingCheckpoint] // see FinalState
	image             *memory.Image
	copy              *memory.IncrementalRAMCopier
	lastPrecopy       precopyHistory
	isAdopting        bool // see BeginAdoption
	buffersOutput     bool // output buffering has started on this link; owned by the checkpoint loop
	isAwaited         bool // output was waiting when the current checkpoint began; owned by the checkpoint loop
	auditor           auditor
	resumedAt         time.Time          // end of the last pause; guarded by captureLock
	output            waitingOutput      // owned by the checkpoint loop
	mirrorCheck       mirrorCheck        // owned by the checkpoint loop
	sinceCollect      int                // checkpoints since dirty pages were last write-protected; owned by the checkpoint loop
	timing            checkpointTiming   // owned by the checkpoint loop
	sentConnections   []byte             // last sent to the peer; owned by the checkpoint loop
	endBootable       context.CancelFunc // set while the replica is only bootable; owned by the checkpoint loop
	serving           sync.WaitGroup
	stop              context.CancelFunc
	replicatorErr     chan error // receives the error if the replicator stops unexpectedly
	mirrorErr         chan error // receives a mirror failure found at the end of a resync
	switchovers       chan switchoverRequest
	invalidations     chan invalidateRequest
	tasks             chan loopTask
	captureLock       chan struct{} // lock that serializes checkpoints and snapshots, and guards copy
	closed            chan struct{}
	checkpointsEnded  context.Context // see EndCheckpoints
	endCheckpoints    context.CancelFunc
	checkpointing     sync.Mutex  // held while a link carries checkpoints
	writing           atomic.Bool // writeBehind is writing back the disks' page cache
	startingWriteBack atomic.Bool // startWriteBack's goroutine runs
	diskLoad          diskLoad

	mu            sync.Mutex
	last          Stats
	reportChanged chan struct{} // closed when last changes; nil if there are no watchers
	strain        string
	tooBusyAt     time.Time     // start of the last attempt in which pre-copy did not converge
	loopDone      chan struct{} // closed when the current link's checkpoint loop ends
}

// NewProtector opens the guest's memory and starts serving the disk mirrors. Call StartDiskMirrors to
// connect QEMU to them.
func NewProtector(config ProtectorConfig) (*Protector, error) { return newProtector(config, nil) }

// newProtector serves no mirrors if diskOwner is set, and uses those of diskOwner instead.
func newProtector(config ProtectorConfig, diskOwner *Protector) (_ *Protector, err error) {
	p := &Protector{
		config:        config,
		diskOwner:     diskOwner,
		log:           config.Log.With("guest", config.UUID),
		replicatorErr: make(chan error, 1),
		mirrorErr:     make(chan error, 1),
		switchovers:   make(chan switchoverRequest),
		invalidations: make(chan invalidateRequest),
		tasks:         make(chan loopTask),
		captureLock:   make(chan struct{}, 1),
		closed:        make(chan struct{}),
	}
	p.checkpointsEnded, p.endCheckpoints = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(err, p.closeMemory())
		}
	}()
	if config.RAMPath != "" {
		if err := p.openMemory(); err != nil {
			return nil, fmt.Errorf("protect the guest: %w", err)
		}
	}
	ctx, stop := context.WithCancel(context.Background())
	p.stop = stop
	if diskOwner != nil {
		p.replicator = diskOwner.replicator
		p.activity = diskOwner.activity
		return p, nil
	}
	if len(config.Disks) == 0 {
		return p, nil
	}
	if err := p.serveDisks(ctx); err != nil {
		stop()
		p.serving.Wait()
		return nil, err
	}
	return p, nil
}

// serveDisks serves the mirrors and the activity log until ctx ends.
func (p *Protector) serveDisks(ctx context.Context) (err error) {
	config := p.config
	options := mirror.Options{
		Guest:               config.UUID,
		Epoch:               config.Epoch,
		Disks:               config.replicatorDisks(),
		Outdated:            config.Outdated,
		IsGuestHeld:         p.isGuestHeld(),
		ResyncBitmapFile:    config.ResyncBitmapFile,
		MarkReplicaOutdated: config.Replica.MarkOutdated,
		MarkReplicaInSync:   p.onDisksSynced,
		AckTimeout:          config.ackDeadline,
		OnFlush:             p.startWriteBack,
		OnWrite:             p.onDiskWrite,
		CheckSource:         config.CheckSource,
	}
	if config.DiskPolicy != nil {
		options.RateLimit = config.DiskPolicy.ResyncRate
		options.MayDeferFlush = config.DiskPolicy.MayDeferFlush
		options.HasCheckpoints = config.DiskPolicy.IsPausedForCheckpoints
	}
	if config.FlushGate != nil {
		options.BeforeFlush = config.FlushGate.BeforeFlush
	}
	if config.Discarder != nil {
		options.Discard = p.discard
	}
	if config.ActivityLog != nil {
		if p.activity, err = newActivityLogger(p); err != nil {
			return err
		}
		listener, err := mirror.ListenUnix(p.activity.WriteTracker.ActivityLogSocket)
		if err != nil {
			return fmt.Errorf("listen for the activity log: %w", err)
		}
		p.serving.Go(func() {
			if err := p.activity.server().Serve(ctx, listener); err != nil {
				p.log.Error("the activity log server has stopped", "error", errors.Join(err, p.activity.Ledger.DropActivityLog()))
			}
		})
		options.Ledger = p.activity.Ledger
		options.CheckMirrors = config.Mirror.Check
	}
	if p.replicator, err = mirror.New(options, config.Log); err != nil {
		return err
	}
	listeners, err := p.replicator.Listen()
	if err != nil {
		return err
	}
	p.serving.Go(func() {
		if err := p.replicator.Serve(ctx, listeners); ctx.Err() == nil {
			p.replicatorErr <- err
		}
	})
	return nil
}

// ackTimeout is how long a checkpoint transfer may make no progress.
const ackTimeout = 5 * time.Second

// StartDiskMirrors starts new mirrors from QEMU's disks to the replicator. The next resync covers the
// writes that bypassed the mirrors, even if this process dies in the meantime.
func (p *Protector) StartDiskMirrors(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.isAdopting = false
	if err := p.beforeMirrorsStop("the disk mirrors are being started"); err != nil {
		return err
	}
	if err := p.removeMirrors(ctx); err != nil {
		return err
	}
	if err := p.config.Mirror.Start(ctx); err != nil {
		return err
	}
	return p.afterMirrorsStart(ctx, false)
}

// StopDiskMirrors stops QEMU's mirrors, after which writes go only to the local disks. Guest writes
// that are waiting for an unreachable peer complete immediately, so the replica must be durably
// outdated or the guest must be held, and no link may be replicating.
func (p *Protector) StopDiskMirrors(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.MarkReplicaOutdated()
	if p.activity != nil && p.activity.stop != nil {
		p.activity.halt()
		lock := p.config.Machine.WithRunStateLock
		if p.isGuestHeld() {
			lock = alreadyLocked
		}
		if err := p.activity.rotateUnder(ctx, nil, lock); err != nil {
			p.log.Info("the next resync also compares recent writes", "reason", err)
		}
	}
	if err := p.beforeMirrorsStop("the disk mirrors are stopped"); err != nil {
		return err
	}
	if err := p.removeMirrors(ctx); err != nil || p.activity == nil {
		return err
	}
	return p.activity.WriteTracker.RemoveActivityLogFilters(ctx)
}

// removeMirrors stops the mirrors, whatever state they are in.
func (p *Protector) removeMirrors(ctx context.Context) error {
	err := p.config.Mirror.Stop(ctx)
	if !errors.Is(err, vm.ErrMirrorJobFailed) {
		return err
	}
	if p.isGuestHeld() {
		return p.config.Mirror.ForceStop(ctx)
	}
	return p.whilePaused(ctx, p.config.Mirror.ForceStop)
}

func (p *Protector) isGuestHeld() bool { return p.config.Hold != nil && p.config.Hold.IsHoldingGuest() }

// onDisksSynced is called by the replicator when a resync is complete. The peer's disks are in sync
// only if no write has bypassed the mirrors. One check proves that, because a failed mirror stays
// failed.
func (p *Protector) onDisksSynced(ctx context.Context) error {
	if err := p.config.Mirror.Check(ctx); err != nil {
		select {
		case p.mirrorErr <- err:
		default: // already reported
		}
		return err
	}
	if p.sender != nil {
		return nil // the replica is in sync only after the first checkpoint is committed
	}
	return p.config.Replica.MarkInSync(ctx)
}

// DialFunc opens a disk or checkpoint stream to the peer, and returns the peer's description of its
// replica.
type DialFunc func(ctx context.Context) (Stream, mirror.ReplicaInfo, error)

// ReplicateOverLink replicates the guest over one link until the link is lost or ctx ends, and
// returns the cause. interval returns the time between checkpoints.
func (p *Protector) ReplicateOverLink(ctx context.Context, dialDisks, dialCheckpoints DialFunc, interval func() time.Duration) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var parts sync.WaitGroup
	defer parts.Wait()
	defer cancel(nil)
	select {
	case <-p.mirrorErr: // left over from an earlier link; the caller has repaired the mirrors
	default:
	}
	if p.replicator != nil && p.diskOwner == nil {
		stream, peer, err := dialDisks(ctx)
		if err != nil {
			return err
		}
		peer.PrecedesAdoption = p.isAdopting
		parts.Go(func() { cancel(p.replicator.AttachStream(ctx, stream, peer)) })
	}
	if err := p.waitForDiskSync(ctx); err != nil {
		return err
	}
	if err := p.FinishAdoption(ctx); err != nil {
		return causeIfCanceled(ctx, err)
	}
	if p.config.Hold != nil {
		p.config.Hold.OnDisksInSync()
	}
	if p.sender != nil {
		err := p.sendCheckpoints(ctx, dialCheckpoints, interval)
		if p.checkpointsEnded.Err() == nil || errors.Is(err, ErrSwitchedOver) || errors.Is(err, vm.ErrMirrorJobFailed) {
			return err
		}
	}
	return p.watchMirrors(ctx)
}

// EndCheckpoints waits until no checkpoint is being taken or sent. The Protector then replicates only the disks, over
// the same link.
func (p *Protector) EndCheckpoints() {
	p.endCheckpoints()
	p.checkpointing.Lock()
	defer p.checkpointing.Unlock()
}

// sendCheckpoints is the part of ReplicateOverLink that follows the resync of the disks.
func (p *Protector) sendCheckpoints(ctx context.Context, dial DialFunc, interval func() time.Duration) error {
	p.checkpointing.Lock()
	defer p.checkpointing.Unlock()
	if p.checkpointsEnded.Err() != nil {
		return nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var parts sync.WaitGroup
	defer parts.Wait()
	defer cancel(nil)
	defer context.AfterFunc(p.checkpointsEnded, func() { cancel(nil) })()
	stream, _, err := dial(ctx)
	if err != nil {
		return causeIfCanceled(ctx, err)
	}
	defer p.sender.Close()
	peer, err := p.sender.Attach(ctx, stream)
	if err != nil {
		return err
	}
	if !peer.HasRAM {
		watch, err := p.markBootable(ctx)
		if err != nil {
			return err
		}
		if watch != nil {
			defer p.stopBootableWatch()
			parts.Go(func() {
				if err := watch(); err != nil {
					cancel(err)
				}
			})
		}
	}
	p.lastPrecopy = precopyHistory{changed: unknownPages}
	defer p.setStrain("")
	defer p.markLoopRunning()()
	err = p.checkpointLoop(ctx, interval)
	return causeIfCanceled(ctx, err)
}

// causeIfCanceled replaces the error of a step that the end of the link has interrupted with the reason for that end.
// It keeps the errors on which the caller must act.
func causeIfCanceled(ctx context.Context, err error) error {
	isInterrupted := ctx.Err() != nil && errors.Is(err, context.Canceled)
	if !isInterrupted || errors.Is(err, ErrSwitchedOver) || errors.Is(err, vm.ErrMirrorJobFailed) {
		return err
	}
	return context.Cause(ctx)
}

// watchMirrors monitors the mirrors of a guest without checkpoints, until they fail or ctx ends.
func (p *Protector) watchMirrors(ctx context.Context) error {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.replicatorErr:
			return err
		case err := <-p.mirrorErr:
			return err
		case <-ticker.C:
		}
		if p.replicator == nil {
			continue
		}
		if err := p.config.Mirror.Check(ctx); err != nil {
			return err
		}
	}
}

// waitForDiskSync waits until every disk is in sync.
func (p *Protector) waitForDiskSync(ctx context.Context) error {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for p.replicator != nil && p.replicator.State().Phase != mirror.InSync {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.replicatorErr:
			return err
		case err := <-p.mirrorErr:
			return err
		case <-ticker.C:
		}
	}
	return nil
}

// LastCheckpoint returns the report of the newest committed checkpoint, or the zero value if there
// is none.
func (p *Protector) LastCheckpoint() Stats {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

// WatchCheckpoints returns the report of the newest committed checkpoint, and a channel that is
// closed when a newer report is available.
func (p *Protector) WatchCheckpoints() (latest Stats, updated <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reportChanged == nil {
		p.reportChanged = make(chan struct{})
	}
	return p.last, p.reportChanged
}

// MirrorState returns the state of disk replication.
func (p *Protector) MirrorState() mirror.State {
	if p.replicator == nil {
		return mirror.State{Phase: mirror.InSync}
	}
	return p.replicator.State()
}

// Close releases all resources. No link may be replicating. QEMU must have exited or its mirrors
// must be stopped, because nothing serves mirrored writes afterwards.
func (p *Protector) Close() error {
	close(p.closed)
	p.captureLock <- struct{}{} // never released
	ownsActivity := p.activity != nil && p.diskOwner == nil
	if ownsActivity {
		p.activity.halt()
	}
	p.stop()
	p.serving.Wait()
	if p.config.Discarder != nil && p.diskOwner == nil {
		p.config.Discarder.Close()
	}
	if ownsActivity {
		return errors.Join(p.activity.close(), p.closeMemory())
	}
	return p.closeMemory()
}

// HasSwitchedOver reports whether a live migration is transferring, or has transferred, the guest
// to the peer. The local guest is then paused with no write in flight, so QEMU can be killed
// safely.
func (p *Protector) HasSwitchedOver() bool { return p.quiesced.Load() }
