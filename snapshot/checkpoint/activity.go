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

	"vmctl/snapshot/ledger"
	"vmctl/snapshot/nbd"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// ActivityConfig describes how a guest's writes are tracked besides the mirrors.
type ActivityConfig struct {
	Ledger   *ledger.Ledger
	Tracking *vm.Tracking
	// Watch connects to the guard's sentinel.
	Watch func(context.Context) (io.Closer, error)
	// HotSet returns the limit of the hot set in bytes.
	HotSet func() int64
}

// Activity is the state of a guest's activity log.
type Activity struct {
	Hot    int64  // bytes
	Reason string // why there is no log; empty: there is one
}

const (
	activityTick = time.Second
	// coolAfter is how long an extent stays hot without a write, and how old QEMU's dirty bitmap gets.
	coolAfter = 5 * time.Minute
	// coolEvery is the least time between two coolings of idle extents.
	coolEvery    = time.Minute
	coolTimeout  = 30 * time.Second
	rearmBackoff = 10 * time.Second
	// coolRest is how many times as long as a cooling took the next one waits.
	coolRest = 4
	// filterCluster is the filter's granularity. QEMU before 9.0 may abort if a part of a cluster is unlocked.
	filterCluster = 64 << 10
)

// activityLogger keeps the activity log and QEMU's dirty bitmaps in step with the ledger.
type activityLogger struct {
	ActivityConfig
	p       *Protector
	log     *slog.Logger
	current atomic.Pointer[ledger.ActivityLog] // nil: writes pass unlogged
	wrote   atomic.Bool                        // since the bitmaps were rotated
	reason  atomic.Pointer[string]             // why the log does not count; nil: it does
	stop    func()                             // ends run; nil: it does not run

	// run owns these while it runs.
	sentinel  io.Closer
	unlocks   []*nbd.Client
	rotated   time.Time
	untracked bool // a disk has no dirty bitmap yet
}

// newActivityLogger removes the log of an earlier agent, because the filter that it left is
// answered without logging.
func newActivityLogger(p *Protector) (*activityLogger, error) {
	a := &activityLogger{ActivityConfig: *p.config.Activity, p: p, log: p.log}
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

// intentDevice is the target of a disk's filter. It drops the data.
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
		return log.Mark(d.disk, off, length)
	}
	return nil
}

// written is called for each mirrored write.
func (a *activityLogger) written(disk int, off, length int64) {
	a.wrote.Store(true)
	if log := a.current.Load(); log != nil {
		if err := log.Touch(disk, off, length); err != nil {
			a.log.Error("cannot remove an incomplete activity log", "error", err)
		}
	}
}

// start runs the logger while the mirrors are up.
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
	a.rotated = time.Now()
	for wait := time.Duration(0); ; wait = min(2*wait+activityTick, rearmBackoff) {
		err := a.serve(ctx)
		if ctx.Err() != nil {
			return
		}
		// A QEMU that has ended needs its log: it must not be dropped for the errors of that end.
		if _, gone := a.p.config.Machine.Doing(ctx); gone != nil {
			err = nil
		} else {
			a.log.Warn("the guest runs without an activity log", "error", errors.Join(err, a.drop(err.Error())))
		}
		for errors.Is(err, vm.ErrNoFilter) || errors.Is(err, guard.ErrNoSentinel) {
			if !sleep(ctx, coolAfter) {
				return
			}
			if failed := a.rotate(ctx, nil); failed != nil {
				a.log.Info("cannot renew the dirty bitmaps", "error", failed)
			}
		}
		if !sleep(ctx, wait+activityTick) {
			return
		}
	}
}

// serve creates a log and maintains it until something fails.
func (a *activityLogger) serve(ctx context.Context) (err error) {
	log := a.current.Load()
	if log == nil {
		if log, err = a.create(ctx); err != nil {
			return err
		}
	}
	if err := a.cool(ctx, log); err != nil {
		return err
	}
	a.reason.Store(nil)
	ticker := time.NewTicker(activityTick)
	defer ticker.Stop()
	var rested time.Time
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-log.Wake():
		case <-ticker.C:
		}
		if err := errors.Join(log.Err(), a.unlock(ctx, log)); err != nil {
			return err
		}
		now := time.Now()
		if now.Before(rested) {
			continue
		}
		hot, idle := log.Hot(now.Add(-coolAfter))
		age := time.Since(a.rotated)
		if hot <= a.HotSet()/8*7 && (idle == 0 || age < coolEvery) {
			if age > coolAfter && a.wrote.Load() {
				err = a.rotate(ctx, nil)
			}
		} else if err = a.cool(ctx, log); err == nil {
			a.p.replicator.Renew()
			rested = time.Now().Add(coolRest * time.Since(now))
		}
		if err != nil {
			return err
		}
	}
}

func (a *activityLogger) create(ctx context.Context) (log *ledger.ActivityLog, err error) {
	if a.sentinel == nil {
		if a.sentinel, err = a.Watch(ctx); err != nil {
			return nil, err
		}
	}
	var disks []ledger.Disk
	for _, d := range a.p.config.Disks {
		disks = append(disks, ledger.Disk(d))
	}
	if log, err = a.Ledger.NewActivityLog(disks, a.HotSet()); err != nil {
		return nil, fmt.Errorf("create the activity log: %w", err)
	}
	a.current.Store(log)
	return log, nil
}

// unlock lets writes to hot extents pass the filter.
func (a *activityLogger) unlock(ctx context.Context, log *ledger.ActivityLog) error {
	for _, client := range a.unlocks {
		defer context.AfterFunc(ctx, func() { client.Close() })() // a QEMU that hangs answers no trim
	}
	if len(a.unlocks) == 0 {
		return nil
	}
	for i, extents := range log.Unlockable() {
		for s := range extents.Spans(a.unlocks[i].Size() &^ (filterCluster - 1)) {
			if err := a.unlocks[i].Trim(s.Start, s.End-s.Start); err != nil {
				return err
			}
		}
	}
	return nil
}

// cool replaces the filters, and shrinks the hot set to half of its limit at most.
func (a *activityLogger) cool(ctx context.Context, log *ledger.ActivityLog) error {
	if err := a.preflush(ctx, log); err != nil {
		return err
	}
	a.closeUnlocks()
	log.BeginCooling(a.HotSet()/2, time.Now().Add(-coolAfter))
	return a.rotate(ctx, log)
}

// preflush writes the page cache back while the guest runs, because QEMU holds the guest's I/O
// and flushes when it replaces a filter.
func (a *activityLogger) preflush(ctx context.Context, log *ledger.ActivityLog) (err error) {
	if len(a.unlocks) == 0 {
		return nil
	}
	flushed := make(chan struct{})
	go func() {
		defer close(flushed)
		_ = a.Ledger.Flush() // QEMU's own flush reports errors
	}()
	for {
		select {
		case <-flushed:
			return err
		case <-log.Wake():
			err = errors.Join(err, a.unlock(ctx, log))
		}
	}
}

// rotate moves what QEMU's dirty bitmaps have into the stored ledger, and starts new bitmaps.
// With a log it also installs new filters and completes the cooling.
func (a *activityLogger) rotate(ctx context.Context, log *ledger.ActivityLog) (err error) {
	ctx, cancel := context.WithTimeout(ctx, coolTimeout)
	defer cancel()
	a.rotated = time.Now()
	a.wrote.Store(false)
	var exports []string
	var bitmap string
	mayLack := false // a disk's first bitmap lacks earlier writes, which only an intact mirror has reported
	defer func() {
		if mayLack {
			err = errors.Join(err, a.Ledger.Invalidate("a mirror failed before QEMU had a dirty bitmap"))
		}
	}()
	err = a.p.config.Machine.Exclusive(ctx, func(ctx context.Context) (err error) {
		if log != nil {
			if exports, err = a.Tracking.InstallFilters(ctx); err != nil {
				return err
			}
		}
		mayLack = a.untracked
		bitmap, err = a.Tracking.Rotate(ctx)
		return err
	})
	if err != nil {
		return err
	}
	for _, export := range exports {
		client, err := nbd.Dial(ctx, a.Tracking.Export, export)
		if err != nil {
			a.closeUnlocks()
			return err
		}
		a.unlocks = append(a.unlocks, client)
	}
	// If the mirrors are intact, the ledger has heard of every write that came before.
	if err := a.p.config.Mirror.Check(ctx); err != nil {
		return err
	}
	a.untracked, mayLack = false, false
	if a.p.replicator.Record(); log == nil {
		err = a.Ledger.Save()
	} else if err = a.unlock(ctx, log); err == nil {
		err = log.EndCooling()
	}
	if err != nil {
		return err
	}
	return a.Tracking.DropBitmaps(ctx, bitmap)
}

func (a *activityLogger) closeUnlocks() {
	for _, client := range a.unlocks {
		_ = client.Close() // nothing was written
	}
	a.unlocks = nil
}

// drop removes the log, and then lets writes pass unlogged.
func (a *activityLogger) drop(reason string) error {
	a.reason.Store(&reason)
	a.closeUnlocks()
	if err := a.Ledger.DropActivityLog(); err != nil {
		return fmt.Errorf("remove the activity log: %w", err)
	}
	if log := a.current.Swap(nil); log != nil {
		return log.Close()
	}
	return nil
}

// close leaves the log for the ledger if QEMU has ended, and otherwise for the guard to remove.
// The server must have stopped.
func (a *activityLogger) close() (err error) {
	a.closeUnlocks()
	if log := a.current.Load(); log != nil {
		err = log.Close()
	}
	if a.sentinel != nil {
		err = errors.Join(err, a.sentinel.Close())
	}
	return err
}

// Activity returns the state of the activity log, or nil for a guest that needs none.
func (p *Protector) Activity() *Activity {
	if p.activity == nil {
		return nil
	}
	if reason := p.activity.reason.Load(); reason != nil {
		return &Activity{Reason: *reason}
	}
	state := new(Activity)
	if log := p.activity.current.Load(); log != nil {
		state.Hot, _ = log.Hot(time.Time{})
	}
	return state
}
