package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// When a guest's disk fails, this node hands the guest to the partner, which continues as after a host
// failure. The lease core refuses the handover if the replica is outdated, and otherwise kills QEMU
// before the partner learns of it. So QEMU need not respond, and keeps running if the handover fails.

// alarmDiskFailed is raised while a guest's disk on this node has failed, and after the guest has left
// for that reason, until the disk has been resynced in full.
const alarmDiskFailed = "disk-failed"

const (
	// DefaultDiskTimeout is how long a disk request may hang before the disk counts as failed. It
	// equals the timeout of a Linux guest's SCSI layer.
	DefaultDiskTimeout = 30 * time.Second
	diskCheckInterval  = time.Second
	// suspectStall is how long a disk request must hang before the replica is no longer marked outdated.
	// It is shorter than the timeouts with which the hang would otherwise break replication.
	suspectStall = 2 * time.Second
	// diskErrorMemory is for how long a failover is tried after an error that did not pause the guest.
	diskErrorMemory = 5 * time.Second
	// flushProbeTimeout limits one attempt to flush the disks of a guest that lacks space.
	flushProbeTimeout = 2 * time.Second
	// diskFailoverTimeout limits one attempt to hand the guest to the partner.
	diskFailoverTimeout = 10 * time.Second
)

// diskFailover hands a guest to its partner when a local disk has failed or is full.
type diskFailover struct {
	guest       *state.Guest
	lease       replicaLease
	images      diskProber
	primary     replicaProber
	bounces     *bounceLimiter
	peers       failoverPeers
	pools       *pool.Manager
	journal     *events.Journal
	alarms      *events.Alarms
	diskTimeout time.Duration
}

// replicaLease is what a diskFailover needs of *LeaseRecord.
type replicaLease interface {
	leaseClient
	IsReplicaInSync(ctx context.Context) bool
}

// diskProber is what a diskFailover needs of *Images.
type diskProber interface {
	damageFinder
	probeDisks(ctx context.Context) string
	unreachableDisk(ctx context.Context, disks ...specs.Disk) string
}

// replicaProber is what a diskFailover needs of *replication.Primary.
type replicaProber interface {
	flushProber
	CheckReplicaWorks(ctx context.Context) error
}

// flushProber is what a diskWatcher needs of *replication.Primary.
type flushProber interface {
	FindFailedFlush(ctx context.Context, m *state.Machine) (failure string, _ error)
}

// failoverPeers is what a diskFailover needs of Peers.
type failoverPeers interface {
	partnerInfo
	CheckAcceptsGuests(node string) error
}

// diskWatcher detects the failure of a running guest's disk.
type diskWatcher struct {
	guest       *state.Guest
	failover    *diskFailover
	primary     flushProber
	alarms      *events.Alarms
	diskTimeout time.Duration
	machine     *state.Machine

	stalls    vm.IOStallDetector
	discards  vm.IOStallDetector // of this agent, which frees the space of a mirrored disk for QEMU
	resolved  map[string]string  // the disks' paths without symbolic links, as /proc shows them
	shared    *sharedStorageWatcher
	onShared  bool // the last error was one of a shared disk
	lastError string
	errorAt   time.Time
	pausedAt  time.Time // when QEMU paused the guest for any I/O error; zero if it has not
	probedAt  time.Time // the pausedAt of the last pause in which the disks' flushes were probed
	mustQuery bool      // QEMU was adopted, and has not yet said whether an error has paused the guest
}

// newDiskWatcher must be called before replication starts. An adopted guest may already be paused by
// a disk error, and replication would begin by marking its replica outdated.
func (df *diskFailover) newDiskWatcher(ctx context.Context, m *state.Machine, shared *sharedStorageWatcher) *diskWatcher {
	w := &diskWatcher{
		guest: df.guest, failover: df, primary: df.primary, alarms: df.alarms, diskTimeout: df.diskTimeout,
		machine: m, shared: shared, resolved: map[string]string{}, mustQuery: m.StartedByPreviousAgent,
	}
	if w.mustQuery {
		w.assess(ctx, time.Now())
	}
	return w
}

// run fails the guest over when its disk fails, until ctx is done.
func (w *diskWatcher) run(ctx context.Context) {
	qemuEvents, cancel := w.machine.Events()
	defer cancel()
	ticker := time.NewTicker(diskCheckInterval)
	defer ticker.Stop()
	defer w.shared.pauses.Wait()
	defer func() { w.alarms.RaiseOrClear(alarmSharedStorage, w.guest.Name(), false, "") }()
	for {
		select {
		case event, open := <-qemuEvents:
			if !open {
				return
			}
			if !w.isAffectedBy(event) {
				continue
			}
			w.handle(event)
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		failure, name := w.assess(ctx, time.Now()), w.guest.Name()
		if lost := w.guest.State().DiskHealth().SharedLost; lost == "" {
			w.alarms.RaiseOrClear(alarmSharedStorage, name, false, "")
		} else if len(qemuEvents) == 0 && w.shared.recover(ctx, lost, !w.pausedAt.IsZero()) {
			return
		}
		if failure == "" {
			w.forgetFailure(ctx)
			continue
		}
		err := w.failover.failOverForDisk(ctx, failure, true)
		if err == nil || ctx.Err() != nil {
			return
		}
		text := fmt.Sprintf("a disk of %s has failed on this node: %s. The guest cannot fail over, because %s", name, failure, events.JoinLines(err.Error()))
		w.alarms.RaiseOrClear(alarmDiskFailed, name, true, text)
	}
}

// isAffectedBy is false for the pauses of checkpoints, which are too frequent to inspect QEMU's threads for each.
func (w *diskWatcher) isAffectedBy(event vm.Event) bool {
	return event.Kind != vm.EventRunState || event.State == vm.StateIOError || !w.pausedAt.IsZero()
}

func (w *diskWatcher) handle(event vm.Event) {
	switch {
	case event.Kind == vm.EventDiskError:
		w.lastError, w.errorAt, w.onShared = event.DiskError.String(), time.Now(), vm.IsSharedNode(w.guest.Spec(), event.DiskError.Node)
	case event.Kind == vm.EventRunState && event.State == vm.StateIOError:
		w.pausedAt = time.Now()
	case event.Kind == vm.EventRunState && event.State == vm.StateRunning:
		w.pausedAt = time.Time{}
	}
}

// queryPause finds out whether an error that the previous agent saw has paused the guest. Failing storage
// can block QEMU's monitor, so the query may have to be repeated.
func (w *diskWatcher) queryPause(ctx context.Context, now time.Time) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	runState, err := w.machine.RunState(ctx)
	noSpace := false
	if err == nil && runState == vm.StateIOError {
		noSpace, err = vm.IsPausedByENOSPC(ctx, w.machine.Machine)
	}
	if w.mustQuery = err != nil; err != nil || runState != vm.StateIOError {
		return
	}
	if w.pausedAt = now; !noSpace {
		w.errorAt = now
		w.onShared = w.guest.Spec().HasSharedDisks() && w.guest.State().LocalState().DiskFailure == "" // if not, the retry shows it
	}
}

// probeFlushes tells a pause for a full disk, which loses nothing, from one for a failed flush.
func (w *diskWatcher) probeFlushes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, flushProbeTimeout)
	defer cancel()
	failure, err := w.primary.FindFailedFlush(ctx, w.machine)
	switch {
	case failure != "":
		w.lastError, w.errorAt, w.onShared = failure, w.pausedAt, false
	case err == nil:
		w.probedAt = w.pausedAt
	case ctx.Err() == nil:
		w.guest.Log.Warn("cannot check whether the disks can be flushed", "error", err)
	}
}

// assess stores the health of the guest's disks in its state, and returns why one has failed, or "".
func (w *diskWatcher) assess(ctx context.Context, now time.Time) (failure string) {
	if w.mustQuery {
		w.queryPause(ctx, now)
	}
	if !w.pausedAt.IsZero() && w.pausedAt != w.probedAt && w.pausedAt.Sub(w.errorAt) >= diskErrorMemory {
		w.probeFlushes(ctx)
	}
	var stall vm.IOStall
	if w.guest.State().LocalState().PostCopy == nil { // during post-copy, a write can wait for its memory page
		stall = w.stalls.Sample(w.machine.Guard().QEMUPID(), w.diskPaths(ctx), now)
	}
	if !w.machine.IsDiscarding() {
		w.discards = vm.IOStallDetector{}
	} else if own := w.discards.Sample(os.Getpid(), w.diskPaths(ctx), now); own.For > stall.For {
		stall = own
	}
	// An error counts for a while, and for as long as the pause that it has caused.
	onShared := false
	switch timeout := w.diskTimeout; {
	case cmp.Or(w.pausedAt, now).Sub(w.errorAt) < diskErrorMemory && !(w.onShared && w.pausedAt.IsZero()):
		failure, onShared = cmp.Or(w.lastError, "QEMU has paused the guest for an I/O error"), w.onShared
	case stall.For >= timeout:
		failure = fmt.Sprintf("I/O to %s has hung for more than %v", stall.Path, timeout)
		onShared = slices.ContainsFunc(w.guest.Spec().SharedDisks(), func(d specs.Disk) bool { return filepath.Base(stall.Path) == d.Volume })
	}
	health := state.DiskHealth{Failure: failure, Stalled: stall.For >= suspectStall, SharedLost: w.shared.poolOutage(ctx, now, w.shared.poolProblem())}
	if onShared {
		health.Failure, health.SharedLost = "", failure
	}
	health.Failure = cmp.Or(w.findTruncation(ctx), health.Failure)
	w.guest.SetDiskHealth(health)
	return health.Failure
}

// findTruncation describes an image that was cut short, or returns "". It leaves storage that hangs to the stall detector.
func (w *diskWatcher) findTruncation(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, diskCheckInterval/4)
	defer cancel()
	err := w.guest.CheckOpenImages(ctx, w.machine)
	if !errors.Is(err, disk.ErrDamaged) {
		return ""
	}
	return err.Error()
}

// diskPaths returns the names under which QEMU may have the guest's disks open. Its other files, such as
// the target of a disk move or a CD image, can hang without harm to the disks.
func (w *diskWatcher) diskPaths(ctx context.Context) (paths []string) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	for _, d := range w.guest.Spec().Disks {
		path := w.guest.DiskFile(d).Path
		if w.resolved[path] == "" && !disk.IsRBD(path) {
			w.resolved[path], _ = disk.WithinDeadline(ctx, path, func() (string, error) { return filepath.EvalSymlinks(path) }) // tried again if it fails
		}
		paths = append(paths, path, w.resolved[path])
	}
	return paths
}

// forgetFailure ends a failure once the guest runs again: a hang has ended, or an operator has repaired
// the storage and QEMU has repeated the failed requests.
func (w *diskWatcher) forgetFailure(ctx context.Context) {
	if w.guest.State().LocalState().DiskFailure != "" {
		ctx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		runState, err := w.machine.RunState(ctx)
		if err != nil || runState != vm.StateRunning && runState != vm.StatePaused || w.guest.State().DiskHealth().Stalled || w.guest.StoreDiskFailure("") != nil {
			return
		}
	}
	w.alarms.RaiseOrClear(alarmDiskFailed, w.guest.Name(), false, "")
}

// failOverForDisk hands the guest to the partner because a local disk has failed. If the disk was in use, it
// may have lost writes, so the failure is stored even if the handover is impossible.
func (df *diskFailover) failOverForDisk(ctx context.Context, failure string, inUse bool) error {
	g := df.guest
	if st := g.State(); st.ProtectionLevel() == specs.ProtectNone {
		return errors.New("it is not protected")
	}
	if inUse {
		df.storeDiskFailure(ctx, failure)
		isHostAtFault := func() bool { return g.State().Machine().ImageDamage() != nil || df.images.probeDisks(ctx) != "" }
		err := df.bounces.check(g.Name(), time.Now(), isHostAtFault)
		if err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout)
	defer cancel()
	if !df.lease.isReplicaEligible(ctx) {
		return errors.New("its replica is not in sync")
	}
	if err := df.primary.CheckReplicaWorks(ctx); err != nil {
		return err
	}
	df.storeDiskFailure(ctx, failure)
	if err := df.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Switchover{ID: id, Guest: guest} }); err != nil {
		return err
	}
	df.bounces.noteFailover(time.Now())
	df.alarms.RaiseOrClear(alarmDiskFailed, g.Name(), true, df.diskFailoverText(failure)) // alarmUntilResynced starts only once a hung QEMU has exited
	df.journal.Record(events.Warning, "disk-failover", g.Name(), df.diskFailoverText(failure))
	return nil
}

// storeDiskFailure does not stop at a database that has failed or hangs too. The lease core must get to
// its write of the handover and fail there, so that the node's leases expire and the partner takes over.
func (df *diskFailover) storeDiskFailure(ctx context.Context, failure string) {
	g := df.guest
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, "the record of "+g.ID, func() (struct{}, error) { return struct{}{}, g.StoreDiskFailure(failure) })
	if err != nil {
		g.Log.Warn("cannot store that a disk has failed", "error", err)
	}
}

func (df *diskFailover) diskFailoverText(failure string) string {
	return fmt.Sprintf("a disk of %s has failed on this node: %s. The guest has failed over to %s", df.guest.Name(), failure, df.guest.OwnerName())
}

// failOverIfDiskUnusable hands a guest that is about to boot to the partner if one of its disks has failed,
// and then returns errYielded. It must be called before the boot marks the replica outdated. Without a
// replica that is in sync, the boot proceeds unless an image is damaged.
func (df *diskFailover) failOverIfDiskUnusable(ctx context.Context) error {
	g := df.guest
	if st := g.State(); st.ProtectionLevel() != specs.ProtectNone && st.PendingRestore() == nil &&
		!st.IsReplicaOutdatedConfirmed() && df.lease.isReplicaEligible(ctx) {
		failure := st.LocalState().DiskFailure
		if failure == "" {
			failure = df.images.probeDisks(ctx)
		}
		if failure == "" {
			var err error
			if failure, err = df.images.ImageDamage(ctx); err != nil {
				return fmt.Errorf("start %s: %w: %w", g.Name(), vm.ErrMissingPrerequisite, err)
			}
		}
		if failure != "" {
			err := df.failOverForDisk(ctx, failure, false)
			if err == nil {
				return errYielded
			}
			if unreachable := df.images.unreachableDisk(ctx, g.Spec().LocalDisks()...); unreachable != "" {
				return fmt.Errorf("start %s: %w: %s. The guest cannot fail over, because %w", g.Name(), vm.ErrMissingPrerequisite, unreachable, err)
			}
			return fmt.Errorf("start %s: %w: a disk has failed: %s. The guest cannot fail over, because %w. "+
				"To give up the replica and start from this node's disks, run `vmctl vm set %[1]s --protection none`",
				g.Name(), vm.ErrMissingPrerequisite, failure, err)
		}
	} else if err := df.images.RefuseIfDamaged(ctx, "start", g.Spec().LocalDisks()); err != nil { // an outdated replica may still be the better copy
		return fmt.Errorf("%w: %w", vm.ErrMissingPrerequisite, err)
	}
	if err := g.RecoverFromDiskFailure(ctx); err != nil {
		return fmt.Errorf("start %s: %w: %w", g.Name(), vm.ErrMissingPrerequisite, err)
	}
	return nil
}

// endDiskWatch is called when the agent stops supervising QEMU.
func (df *diskFailover) endDiskWatch(qemuExited bool) {
	g := df.guest
	g.SetDiskHealth(state.DiskHealth{})
	if qemuExited && g.State().LocalState().DiskFailure == "" {
		df.alarms.RaiseOrClear(alarmDiskFailed, g.Name(), false, "")
	}
}

// alarmUntilResynced keeps alarmDiskFailed raised on a node that has lost the guest with a failed disk,
// until that disk is an in-sync replica.
func (df *diskFailover) alarmUntilResynced(ctx context.Context) {
	g := df.guest
	failure := g.State().LocalState().DiskFailure
	if failure == "" {
		return
	}
	df.alarms.RaiseOrClear(alarmDiskFailed, g.Name(), true, df.diskFailoverText(failure))
	defer func() { df.alarms.RaiseOrClear(alarmDiskFailed, g.Name(), false, "") }()
	for ctx.Err() == nil && g.Spec().Protection.Level != specs.ProtectNone && (g.State().LocalState().DiskFailure != "" || !df.lease.IsReplicaInSync(ctx)) {
		wait.Sleep(ctx, diskCheckInterval)
	}
}

// resetBounces follows a migration to this node.
func (df *diskFailover) resetBounces() { df.bounces.reset() }
