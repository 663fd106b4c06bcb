package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// alarmSharedStorage is raised while a guest is paused because this node has lost its shared storage.
const alarmSharedStorage = "shared-storage-lost"

// sharedRetryInterval is the time between two attempts to get a guest without its shared storage running.
const sharedRetryInterval = 2 * time.Second

// sharedStorage prepares a guest's shared disks for a start, and hands the guest to its partner if only that has the storage.
type sharedStorage struct {
	guest       *state.Guest
	lease       leaseClient
	primary     partnerPreparer
	disks       sharedDiskAccess
	guards      vm.GuardFinder
	bounces     *bounceLimiter
	pools       *pool.Manager
	journal     *events.Journal
	alarms      *events.Alarms
	diskTimeout time.Duration

	// Only the guest's goroutine uses this field.
	storageLostAt time.Time // since when only the partner has had the storage of a guest that is due to boot
}

// partnerPreparer is what sharedStorage needs of *replication.Primary.
type partnerPreparer interface {
	SendSpecToPeer(ctx context.Context) error
	CheckReplicaWorks(ctx context.Context) error
}

// sharedDiskAccess is what sharedStorage needs of *replication.SharedDisks.
type sharedDiskAccess interface {
	Probe(ctx context.Context) error
	ShutOutEarlierQEMUs(ctx context.Context) error
}

// sharedStorageWatcher detects that this host has lost the shared storage of a running guest. It restarts the
// guest on the partner if the partner has the storage. Otherwise it pauses the guest until the storage is back.
type sharedStorageWatcher struct {
	guest         *state.Guest
	sharedStorage *sharedStorage
	disks         sharedDiskAccess
	bounces       *bounceLimiter
	pools         *pool.Manager
	alarms        *events.Alarms
	diskTimeout   time.Duration
	machine       *state.Machine

	requests   int64                  // requests to the shared disks that had completed at the last sample
	stuckSince time.Time              // since when a pool is unavailable and no request has completed; otherwise zero
	retriedAt  time.Time              // when QEMU last repeated failed requests
	refusedAt  time.Time              // when the partner could last not take the guest
	busy       []vm.VirtqueuePosition // at sampledAt
	sampledAt  time.Time
	isHanging  bool // the last sample has found a request that Ceph does not complete
	pausing    atomic.Bool
	pauses     sync.WaitGroup
}

func (ss *sharedStorage) newWatcher(m *state.Machine) *sharedStorageWatcher {
	return &sharedStorageWatcher{
		guest: ss.guest, sharedStorage: ss, disks: ss.disks, bounces: ss.bounces, pools: ss.pools, alarms: ss.alarms,
		diskTimeout: ss.diskTimeout, machine: m,
	}
}

// poolProblem returns why the last probe of one of the guest's shared pools has failed, or "".
func (w *sharedStorageWatcher) poolProblem() (problem string) {
	for _, d := range w.guest.Spec().SharedDisks() {
		problem = cmp.Or(problem, w.pools.SharedProblem(d.Pool))
	}
	return problem
}

// poolOutage returns why a shared pool counts as lost, or "". librbd waits inside QEMU, where no system call
// shows a hang, and an idle guest has no request that could hang.
func (w *sharedStorageWatcher) poolOutage(ctx context.Context, now time.Time, problem string) string {
	if problem == "" {
		w.stuckSince = time.Time{}
		if w.rbdHangs(ctx, now) {
			return rbdHang
		}
		return ""
	}
	if w.stuckSince.IsZero() {
		w.stuckSince = now
	}
	if !w.pausing.Load() {
		ctx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		if requests, err := w.machine.SharedDiskRequests(ctx); err == nil && requests != w.requests { // for example, only Ceph's monitors are down
			w.requests, w.stuckSince = requests, now
		}
	}
	switch {
	case now.Sub(w.stuckSince) >= w.diskTimeout:
		return problem
	case w.pausing.Load() && w.isHanging: // a slow probe does not end the hang
		return rbdHang
	}
	return ""
}

const rbdHang = "Ceph answers, but does not complete the guest's requests; see `ceph health detail`"

// rbdHangs reports whether a request has been in flight for the disk timeout, as in a Ceph cluster that is full
// or has an inactive placement group.
func (w *sharedStorageWatcher) rbdHangs(ctx context.Context, now time.Time) bool {
	if w.pausing.Load() {
		return w.isHanging
	}
	w.isHanging = false
	if now.Sub(w.sampledAt) < w.diskTimeout || w.guest.State().LocalState().PostCopy != nil || !w.guest.Spec().HasSharedDisks() || !w.guest.Layout.CanOpenRBD() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	before := w.busy
	w.busy, w.sampledAt = w.machine.BusySharedQueues(ctx), now
	w.isHanging = slices.ContainsFunc(w.busy, func(at vm.VirtqueuePosition) bool { return slices.Contains(before, at) })
	return w.isHanging
}

// recover makes one attempt to end the outage for the guest, and reports whether the partner has taken the guest.
func (w *sharedStorageWatcher) recover(ctx context.Context, failure string, pausedByError bool) (failedOver bool) {
	if pausedByError && time.Since(w.retriedAt) > w.diskTimeout && w.retryFailedIO(ctx) {
		w.retriedAt = time.Now()
		return false
	}
	err := errors.New("the requests would hang there too")
	if failure != rbdHang {
		err = w.sharedStorage.checkPartnerHasSharedStorage(ctx)
	}
	if err == nil {
		err = w.bounces.check(w.guest.Name(), time.Now(), func() bool { return w.failsProbe(ctx) })
	}
	switch {
	case err != nil:
		w.refusedAt = time.Now()
	case time.Since(w.refusedAt) < 2*w.diskTimeout: // storage that returns does not reach both hosts at once
		err = fmt.Errorf("%s has only just regained access, and this node may be about to", w.guest.DescribePartner())
	default:
		err = w.sharedStorage.failOverForSharedStorage(ctx, failure)
	}
	if err == nil || ctx.Err() != nil {
		return err == nil
	}
	name := w.guest.Name()
	text := fmt.Sprintf("%s is paused until its shared storage is back: %s. It cannot restart on %s, because %s",
		name, failure, w.guest.DescribePartner(), events.JoinLines(err.Error()))
	w.alarms.RaiseOrClear(alarmSharedStorage, name, true, text)
	if !pausedByError && w.pausing.CompareAndSwap(false, true) {
		w.pauses.Go(func() { w.pause(ctx) })
	}
	wait.Sleep(ctx, sharedRetryInterval)
	return false
}

// failsProbe reports whether the shared storage fails this node's own requests too.
func (w *sharedStorageWatcher) failsProbe(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout)
	defer cancel()
	return w.poolProblem() != "" || w.disks.Probe(ctx) != nil
}

// retryFailedIO resumes the guest if this host can use the storage again, and reports whether it did.
func (w *sharedStorageWatcher) retryFailedIO(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout/2)
	defer cancel()
	paused := w.guest.State().Record().Paused
	return (paused == nil || !*paused) && w.disks.Probe(ctx) == nil && w.machine.RetryFailedIO(ctx) == nil
}

func (w *sharedStorageWatcher) pause(ctx context.Context) {
	defer w.pausing.Store(false)
	if err := w.machine.PauseWhileIOHangs(ctx, func(paused bool) error { return storeStoragePause(w.guest, paused) }); err != nil && ctx.Err() == nil {
		w.guest.Log.Info("cannot pause the guest while its shared storage hangs", "error", err)
	}
}

func storeStoragePause(g *state.Guest, paused bool) error {
	if g.State().LocalState().StoragePause == paused {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.StoragePause = paused })
}

func (ss *sharedStorage) checkPartnerHasSharedStorage(ctx context.Context) error {
	g := ss.guest
	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout)
	defer cancel()
	switch st := g.State(); {
	case st.ProtectionLevel() == specs.ProtectNone:
		return errors.New("it is not protected")
	case ss.lease.isReplicaEligible(ctx):
	case len(g.Spec().LocalDisks()) > 0:
		return errors.New("its replica is not in sync")
	default: // a migration or a boot has marked the partner outdated, but there is no replica that could lack a write
		if err := ss.primary.SendSpecToPeer(ctx); err != nil {
			return fmt.Errorf("%s cannot be prepared for it: %w", g.DescribePartner(), err)
		}
	}
	return ss.primary.CheckReplicaWorks(ctx)
}

func (ss *sharedStorage) failOverForSharedStorage(ctx context.Context, failure string) error {
	g := ss.guest
	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout)
	defer cancel()
	if err := ss.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.Switchover{ID: id, Guest: guest, StateFullyMigrated: len(g.Spec().LocalDisks()) == 0}
	}); err != nil {
		return err
	}
	ss.bounces.noteFailover(time.Now())
	text := fmt.Sprintf("this node has lost the shared storage of %s: %s. The guest restarts on %s", g.Name(), failure, g.OwnerName())
	ss.journal.Record(events.Warning, "disk-failover", g.Name(), text)
	return nil
}

// failOverIfSharedStorageLost hands a guest that is about to boot to the partner if only the partner has its shared
// storage, and then returns errYielded. It first waits for the disk timeout, because a host that has just
// booted may still be mounting its shares.
func (ss *sharedStorage) failOverIfSharedStorageLost(ctx context.Context) error {
	failure := ss.disks.Probe(ctx)
	if st := ss.guest.State(); failure == nil || st.PendingRestore() != nil { // a restore may be about to replace a missing disk
		ss.storageLostAt = time.Time{}
		return nil
	}
	if ss.storageLostAt.IsZero() || ss.checkPartnerHasSharedStorage(ctx) != nil {
		ss.storageLostAt = time.Now()
	}
	if time.Since(ss.storageLostAt) >= ss.diskTimeout && ss.failOverForSharedStorage(ctx, events.JoinLines(failure.Error())) == nil {
		ss.storageLostAt = time.Time{}
		return errYielded
	}
	return fmt.Errorf("start %s: %w: %w", ss.guest.Name(), vm.ErrMissingPrerequisite, failure)
}

// prepareSharedDisks makes the next QEMU the only writer of the shared disks. The partner must be marked outdated.
func (ss *sharedStorage) prepareSharedDisks(ctx context.Context) error {
	g := ss.guest
	if !g.Spec().HasSharedDisks() {
		return nil
	}
	if st := g.State(); st.PendingRestore() == nil { // a restore replaces the disks
		if err := ss.disks.ShutOutEarlierQEMUs(ctx); err != nil {
			return fmt.Errorf("start %s: %w: %w", g.Name(), vm.ErrMissingPrerequisite, err)
		}
	}
	return g.UpdateLocalState(func(p *records.LocalState) {
		p.WriterBoot, p.StoragePause, p.SwitchoverEpoch = g.Boot.ID(), false, 0
	})
}

// awaitLeaseForSharedLeftovers waits briefly for the lease without which no volume in a shared pool is deleted.
func (ss *sharedStorage) awaitLeaseForSharedLeftovers(ctx context.Context) {
	pools := ss.pools
	if slices.ContainsFunc(ss.guest.State().LocalState().Unused, func(path string) bool { return pools.IsShared(pools.Of(path)) }) {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		_ = ss.guest.Await(ctx, func(now *state.State) bool { return now.HasLease() }) // otherwise the next start or stop deletes them
	}
}

// killIfOnlyPartnerHasStorage kills a QEMU that the previous agent paused for hanging storage, so that the guest
// can restart on the partner. Such a QEMU cannot be adopted, because its monitor waits for the storage.
func (ss *sharedStorage) killIfOnlyPartnerHasStorage(ctx context.Context) {
	g := ss.guest
	if !g.State().LocalState().StoragePause || ss.checkPartnerHasSharedStorage(ctx) != nil || ss.disks.Probe(ctx) == nil || ctx.Err() != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	if ss.guards.KillUnresponsive(ctx, g.Layout.GuardConfigPath()) == nil {
		text := fmt.Sprintf("killed the paused QEMU of %s, because only %s has its shared storage", g.Name(), g.DescribePartner())
		ss.journal.Record(events.Warning, "process-ended", g.Name(), text)
		ss.storageLostAt = time.Now().Add(-ss.diskTimeout)
	}
}
