package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/nbd"
	"vmctl/vm/wait"
)

// ActivityLogConfig configures the activity log and the dirty bitmaps, which limit the resync after a
// crash. As in DRBD, a write waits until its extent is durably marked hot in the activity log.
type ActivityLogConfig struct {
	Ledger       *ledger.Ledger
	WriteTracker *vm.DiskWriteTracker
	// ConnectToGuard opens a connection to the guard, which removes the activity log if the connection
	// closes while QEMU still runs. The log may be created only while that connection is open.
	ConnectToGuard func(context.Context) (io.Closer, error)
	// MaxHotExtentBytes returns the maximum total size, in bytes, of the extents that the activity log marks
	// as recently written (hot).
	MaxHotExtentBytes func() int64
	// MayGrow, if set, reports whether a large working set may raise that maximum.
	MayGrow func() bool
}

// ActivityLogStatus is the state of a guest's DRBD-style activity log.
type ActivityLogStatus struct {
	HotExtentBytes int64  // bytes of recently written extents, which a resync compares after a crash
	LimitBytes     int64  // the limit of HotExtentBytes that is in force, at most the size of the disks
	InactiveReason string // why there is no log; empty if the log is active
}

const (
	activityTickInterval = time.Second
	// coolAfter is how long an extent stays in the activity log without a write. It is also the age
	// at which QEMU's dirty bitmaps are saved to the ledger and replaced.
	coolAfter = 5 * time.Minute
	// minCoolInterval is the minimum time between two removals of idle extents from the activity
	// log.
	minCoolInterval = time.Minute
	coolTimeout     = 30 * time.Second
	maxRearmBackoff = 10 * time.Second
	// coolBackoffFactor spaces out the removals of extents from the activity log. The next removal
	// waits this many times as long as the last one took.
	coolBackoffFactor = 4
	// filterCluster is the granularity of QEMU's copy-before-write filter, which reports writes to
	// the activity log. QEMU before 9.0 may abort if only part of a cluster is exempted from the
	// filter.
	filterCluster = 64 << 10
)

// activityLogger keeps the activity log and QEMU's dirty bitmaps consistent with the ledger.
type activityLogger struct {
	ActivityLogConfig
	p       *Protector
	log     *slog.Logger
	current atomic.Pointer[ledger.ActivityLog] // nil while writes are not logged
	wrote   atomic.Bool                        // the guest has written since QEMU's dirty bitmaps were last replaced
	reason  atomic.Pointer[string]             // why the log is not valid; nil if it is valid
	stop    func()                             // stops run; nil if run is not running

	// The run goroutine owns the following fields while it runs.
	sentinel      io.Closer
	unlockClients []*nbd.Client
	rotatedAt     time.Time
	isArmed       bool // armHeld has done the first cooling
	untracked     bool // a disk has no dirty bitmap yet
}

// newActivityLogger creates a logger and removes any activity log that a previous agent left. That
// log would miss writes from now on, because this agent lets the writes that QEMU announces proceed
// without adding them to it.
func newActivityLogger(p *Protector) (*activityLogger, error) {
	a := &activityLogger{ActivityLogConfig: *p.config.ActivityLog, p: p, log: p.log}
	a.reason.Store(new("it is being started"))
	return a, a.Ledger.DropActivityLog()
}

func (a *activityLogger) server() *nbd.Server {
	exports := map[string]nbd.Export{}
	for i, d := range a.p.config.Disks {
		exports[d.Name] = nbd.Export{Device: intentDevice{a, i}}
	}
	return nbd.NewServer(exports, a.log)
}

// intentDevice is the NBD target of a disk's copy-before-write filter, through which QEMU announces
// each write to an extent that is not yet in the activity log. It logs the range of the write and
// discards the data.
type intentDevice struct {
	a    *activityLogger
	disk int
}

func (d intentDevice) Size() int64                       { return d.a.p.config.Disks[d.disk].Size }
func (d intentDevice) ReadAt([]byte, int64) (int, error) { return 0, nbd.ErrNotSupported }
func (d intentDevice) Flush() error                      { return nil }

func (d intentDevice) WriteAt(p []byte, off int64) (int, error) {
	return len(p), d.Discard(off, int64(len(p)), true)
}

func (d intentDevice) Discard(off, length int64, _ bool) error {
	if log := d.a.current.Load(); log != nil {
		return log.MarkHot(d.disk, off, length)
	}
	return nil
}

// onWrite records a mirrored write.
func (a *activityLogger) onWrite(disk int, off, length int64) {
	a.wrote.Store(true)
	if log := a.current.Load(); log != nil {
		if err := log.RecordMirroredWrite(disk, off, length); err != nil {
			a.log.Error("cannot remove an incomplete activity log", "error", err)
		}
	}
}

// armHeld creates the log before a held guest writes again, so that a crash of its QEMU never needs a full resync. After a
// failure, run tries again and reports the error.
func (a *activityLogger) armHeld(ctx context.Context) error {
	log, err := a.create(ctx)
	if err == nil {
		log.BeginHotExtentEviction(a.MaxHotExtentBytes()/2, time.Now().Add(-coolAfter))
		err = a.rotateUnder(ctx, log, alreadyLocked)
	}
	if a.isArmed = err == nil; err != nil {
		return a.drop(err.Error())
	}
	return nil
}

// alreadyLocked replaces Machine.WithRunStateLock while the guest is held.
func alreadyLocked(ctx context.Context, f func(context.Context) error) error { return f(ctx) }

// start runs the logger in the background. The logger may run only while QEMU's mirror jobs are
// active.
func (a *activityLogger) start() {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { a.run(ctx) })
	a.stop = func() { cancel(); running.Wait() }
}

func (a *activityLogger) halt() {
	if a.stop != nil {
		a.stop()
		a.stop = nil
	}
}

func (a *activityLogger) run(ctx context.Context) {
	a.rotatedAt = time.Now()
	for backoff := time.Duration(0); ; backoff = min(2*backoff+activityTickInterval, maxRearmBackoff) {
		err := a.serve(ctx)
		if ctx.Err() != nil {
			return
		}
		// If QEMU has exited, the log is needed for recovery, so errors caused by the exit must not
		// remove it.
		if _, statusErr := a.p.config.Machine.QueryStatus(ctx); statusErr != nil {
			err = nil
		} else {
			a.log.Warn("the guest is running without an activity log", "error", errors.Join(err, a.drop(err.Error())))
		}
		for errors.Is(err, vm.ErrNoActivityLogFilter) || errors.Is(err, guard.ErrNoActivityLogInvalidator) {
			if !wait.Sleep(ctx, coolAfter) {
				return
			}
			if rotateErr := a.rotate(ctx, nil); rotateErr != nil {
				a.log.Info("cannot rotate the dirty bitmaps", "error", rotateErr)
			}
		}
		if !wait.Sleep(ctx, backoff+activityTickInterval) {
			return
		}
	}
}

// serve creates a log and maintains it until an operation fails.
func (a *activityLogger) serve(ctx context.Context) (err error) {
	log := a.current.Load()
	if log == nil {
		if log, err = a.create(ctx); err != nil {
			return err
		}
	}
	if !a.isArmed {
		if err := a.cool(ctx, log); err != nil {
			return err
		}
	}
	a.isArmed = false
	a.reason.Store(nil)
	ticker := time.NewTicker(activityTickInterval)
	defer ticker.Stop()
	var nextCooling, nextIdleCheck time.Time
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-log.HotExtentsChanged():
		case <-ticker.C:
		}
		if err := errors.Join(log.Err(), a.unlock(ctx, log)); err != nil {
			return err
		}
		now := time.Now()
		if now.Before(nextCooling) {
			continue
		}
		hot, limit := a.size(log)
		age := time.Since(a.rotatedAt)
		var idle int64
		if age >= minCoolInterval && now.After(nextIdleCheck) { // the check visits every extent, and writes wait for it
			_, idle = log.HotBytes(now.Add(-coolAfter))
			nextIdleCheck = now.Add(minCoolInterval)
		}
		if hot <= limit/8*7 && idle == 0 {
			if age > coolAfter && a.wrote.Load() {
				err = a.rotate(ctx, nil)
			}
		} else if err = a.cool(ctx, log); err == nil {
			a.p.replicator.RequestNewDataGeneration()
			nextCooling = time.Now().Add(coolBackoffFactor * time.Since(now))
		}
		if err != nil {
			return err
		}
	}
}

// size applies the guest's current settings to the log, and returns its size and its limit in bytes.
func (a *activityLogger) size(log *ledger.ActivityLog) (hot, limit int64) {
	log.SetLimit(a.MaxHotExtentBytes(), a.MayGrow != nil && a.MayGrow())
	return log.Size()
}

func (a *activityLogger) create(ctx context.Context) (log *ledger.ActivityLog, err error) {
	if a.sentinel == nil {
		if a.sentinel, err = a.ConnectToGuard(ctx); err != nil {
			return nil, err
		}
	}
	var disks []ledger.Disk
	for _, d := range a.p.config.Disks {
		disks = append(disks, ledger.Disk{Name: d.Name, Size: d.Size})
	}
	if log, err = a.Ledger.NewActivityLog(disks, a.MaxHotExtentBytes()); err != nil {
		return nil, fmt.Errorf("create the activity log: %w", err)
	}
	a.current.Store(log)
	return log, nil
}

// unlock lets writes to extents that are already in the activity log bypass QEMU's write filter, so
// that they do not wait for the agent.
func (a *activityLogger) unlock(ctx context.Context, log *ledger.ActivityLog) error {
	for _, client := range a.unlockClients {
		defer context.AfterFunc(ctx, func() { client.Close() })() // a hung QEMU never answers the trim
	}
	if len(a.unlockClients) == 0 {
		return nil
	}
	for i, extents := range log.TakeNewlyHotExtents() {
		for s := range extents.ByteRanges(a.unlockClients[i].Size() &^ (filterCluster - 1)) {
			if err := a.unlockClients[i].Trim(s.Start, s.End-s.Start); err != nil {
				return err
			}
		}
	}
	return nil
}

// cool removes the least recently written extents from the activity log, until the rest is at most
// half of the size limit. It replaces QEMU's write filters, so that writes to the removed extents
// are reported again.
func (a *activityLogger) cool(ctx context.Context, log *ledger.ActivityLog) error {
	if err := a.preflush(ctx, log); err != nil {
		return err
	}
	a.closeUnlockClients()
	_, limit := a.size(log)
	log.BeginHotExtentEviction(limit/2, time.Now().Add(-coolAfter))
	return a.rotate(ctx, log)
}

// preflush writes back the disks' page cache while the guest runs. QEMU blocks guest I/O and
// flushes when it replaces a write filter, and preflush keeps that stall short.
func (a *activityLogger) preflush(ctx context.Context, log *ledger.ActivityLog) (err error) {
	if len(a.unlockClients) == 0 {
		return nil
	}
	flushed := make(chan struct{})
	go func() {
		defer close(flushed)
		_ = a.Ledger.FlushImages() // QEMU's own flush reports errors
	}()
	for {
		select {
		case <-flushed:
			return err
		case <-log.HotExtentsChanged():
			err = errors.Join(err, a.unlock(ctx, log))
		}
	}
}

// rotate stores the ledger, which then covers the writes in QEMU's dirty bitmaps, and replaces the
// bitmaps with empty ones. If log is not nil, rotate also installs new write filters and finishes
// the removal of extents from the activity log that log.BeginHotExtentEviction started.
func (a *activityLogger) rotate(ctx context.Context, log *ledger.ActivityLog) error {
	return a.rotateUnder(ctx, log, a.p.config.Machine.WithRunStateLock)
}

// rotateUnder is rotate with the given way to take the run state lock.
func (a *activityLogger) rotateUnder(ctx context.Context, log *ledger.ActivityLog, lock func(context.Context, func(context.Context) error) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, coolTimeout)
	defer cancel()
	a.rotatedAt = time.Now()
	a.wrote.Store(false)
	var exports []string
	var bitmap string
	// Before a disk gets its first dirty bitmap, only its mirror job reports its writes.
	// maybeIncomplete is set from the creation of that bitmap until the job is known to be intact.
	maybeIncomplete := false
	defer func() {
		if maybeIncomplete {
			err = errors.Join(err, a.Ledger.Invalidate("a mirror failed before QEMU had a dirty bitmap"))
		}
	}()
	err = lock(ctx, func(ctx context.Context) (err error) {
		if log != nil {
			if exports, err = a.WriteTracker.InstallActivityLogFilters(ctx); err != nil {
				return err
			}
		}
		maybeIncomplete = a.untracked
		bitmap, err = a.WriteTracker.RotateBitmaps(ctx)
		return err
	})
	if err != nil {
		return err
	}
	for _, export := range exports {
		client, err := nbd.DialQEMU(ctx, a.WriteTracker.NBDSocket, export, a.p.config.PingQEMU)
		if err != nil {
			a.closeUnlockClients()
			return err
		}
		a.unlockClients = append(a.unlockClients, client)
	}
	// If the mirrors are intact, every earlier write has been reported to the ledger.
	if err := a.p.config.Mirror.Check(ctx); err != nil {
		return err
	}
	a.untracked, maybeIncomplete = false, false
	if a.p.replicator.CopyOutOfSyncMapToLedger(); log == nil {
		err = a.Ledger.Save()
	} else if err = a.unlock(ctx, log); err == nil {
		err = log.EndHotExtentEviction()
	}
	if err != nil {
		return err
	}
	return a.WriteTracker.DropBitmaps(ctx, bitmap)
}

func (a *activityLogger) closeUnlockClients() {
	for _, client := range a.unlockClients {
		_ = client.Close() // nothing was written
	}
	a.unlockClients = nil
}

// drop removes the activity log and only then lets writes proceed unlogged.
func (a *activityLogger) drop(reason string) error {
	a.reason.Store(&reason)
	a.closeUnlockClients()
	if err := a.Ledger.DropActivityLog(); err != nil {
		return fmt.Errorf("remove the activity log: %w", err)
	}
	if log := a.current.Swap(nil); log != nil {
		return log.Close()
	}
	return nil
}

// close closes the log without removing it. If QEMU has exited, the ledger reads the log; otherwise
// the guard removes it. The NBD server must already have stopped.
func (a *activityLogger) close() (err error) {
	a.closeUnlockClients()
	if log := a.current.Load(); log != nil {
		err = log.Close()
	}
	if a.sentinel != nil {
		err = errors.Join(err, a.sentinel.Close())
	}
	return err
}

// ActivityLogStatus returns the state of the activity log, or nil if the guest does not need a log.
func (p *Protector) ActivityLogStatus() *ActivityLogStatus {
	if p.activity == nil {
		return nil
	}
	if reason := p.activity.reason.Load(); reason != nil {
		return &ActivityLogStatus{InactiveReason: *reason}
	}
	state := new(ActivityLogStatus)
	if log := p.activity.current.Load(); log != nil {
		var diskBytes int64
		for _, d := range p.config.Disks {
			diskBytes += d.Size
		}
		hot, limit := log.Size()
		state.HotExtentBytes = min(hot, diskBytes)
		state.LimitBytes = min(limit, diskBytes)
	}
	return state
}
