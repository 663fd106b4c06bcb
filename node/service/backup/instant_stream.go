package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// serveFromBackup exports the backup's disks to QEMU over NBD until block streaming is complete.
func (ir *InstantRestorer) serveFromBackup(ctx context.Context, g *guest.Guest, from records.InstantRestore) error {
	if len(from.Disks) == 0 {
		return nil
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	exports, stalled := map[string]nbd.Export{}, stalledDisks{causes: map[string]error{}}
	stalled.notify = func(text string) {
		ir.Alarms.RaiseOrClear(alarmGuestWaitsForBackup, g.Name(), text != "", g.Name()+" waits for its disks: "+text)
	}
	stalled.notify("") // clear an alarm left by a previous agent
	disks, end := ir.beginServing(g, from, func(disk string, cause error) {
		if errors.Is(cause, repository.ErrDamaged) {
			cause = fmt.Errorf("%w. If no copy will return, run `vmctl backup finish %s --accept-loss`", cause, g.Name())
		}
		stalled.update(disk, from.Target, cause)
	})
	defer end()
	for _, export := range disks {
		maps.Copy(exports, export.NBDExports(ctx))
	}
	listener, err := nbd.ListenForQEMU(g.Layout.InstantRestoreNBDSocket())
	if err != nil {
		return err
	}
	served := make(chan error, 1)
	go func() { served <- nbd.NewServer(exports, g.Log).Serve(ctx, listener) }()
	err = ir.streamUntilDone(ctx, g, headStartFor(from.Disks))
	cancel()
	return errors.Join(err, <-served)
}

// stalledDisks tracks the disks of a guest whose reads are waiting for the backup target.
type stalledDisks struct {
	notify func(text string) // text is empty when no disk is stalled

	mu     sync.Mutex
	causes map[string]error
}

func (l *stalledDisks) update(disk, target string, cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if delete(l.causes, disk); cause != nil {
		l.causes[disk] = cause
	}
	for _, cause := range l.causes {
		l.notify(fmt.Sprintf("target %s cannot be read: %s", target, oneLine(cause)))
		return
	}
	l.notify("")
}

// Block streaming waits this long after an interruption, and after a failure.
const (
	streamResumeDelay = 250 * time.Millisecond
	streamRetryDelay  = 10 * time.Second
)

// errInterrupted means that streaming must wait a moment, because the guest starts, stops or is busy.
var errInterrupted = errors.New("streaming has been interrupted")

// headStartFor returns how long a guest runs before its disks are streamed. A stream job keeps QEMU's main loop busy even in holes,
// which halves the speed of a boot. Small disks are done before that matters.
func headStartFor(disks []records.DiskSize) time.Duration {
	if slices.ContainsFunc(disks, func(d records.DiskSize) bool { return d.Size > 256<<30 }) {
		return 30 * time.Second
	}
	return 0
}

// streamUntilDone runs block streaming, whether or not the guest runs, and retries until all disks are complete.
func (ir *InstantRestorer) streamUntilDone(ctx context.Context, g *guest.Guest, headStart time.Duration) error {
	for {
		var m *state.Machine
		err := g.Await(ctx, func(s *state.State) bool { m = s.Machine(); return m != nil || s.Lifecycle() == state.Stopped })
		if err != nil {
			return err
		}
		if m != nil && headStart > 0 && !m.StartedByPreviousAgent {
			booting, cancel := context.WithTimeout(ctx, headStart)
			_ = g.Await(booting, func(s *state.State) bool { return s.Machine() != m })
			cancel()
			headStart = 0
			continue
		}
		if m == nil {
			err = ir.streamOffline(ctx, g)
		} else if err = streamDisks(ctx, g, m.StreamFromBacking); err != nil {
			if _, ended := m.Exited(); ended || !g.ShouldRun() {
				err = errInterrupted
			}
		}
		if err == nil || ctx.Err() != nil {
			return err
		}
		delay := streamResumeDelay
		if !errors.Is(err, errInterrupted) {
			text := fmt.Sprintf("streaming the disks of %s failed and will be retried: %s", g.Name(), oneLine(err))
			ir.Journal.Record(events.Warning, "fill-failed", g.Name(), text)
			delay = streamRetryDelay
		}
		wait.Sleep(ctx, delay)
	}
}

// streamOffline streams the disks of a stopped guest, and gives way to its start or removal.
func (ir *InstantRestorer) streamOffline(ctx context.Context, g *guest.Guest) error {
	var run func() error
	g.TryStep(func() { run = ir.beginOfflineStream(ctx, g) })
	if run == nil {
		return errInterrupted
	}
	return run()
}

// beginOfflineStream must be called within a step. It returns nil if the guest is busy or not stopped.
func (ir *InstantRestorer) beginOfflineStream(ctx context.Context, g *guest.Guest) (run func() error) {
	stream, disks := vm.OfflineStream{QEMU: ir.qemu, Layout: g.Layout, Log: g.Log}, g.Spec().Disks
	return g.Operations.BeginOfflineWork(ctx, operation.OfflineStream, func(ctx context.Context) error {
		defer task.Start(ctx, func(ctx context.Context) { // not every start is an operation
			if g.Await(ctx, (*state.State).ShouldRun) == nil {
				g.Operations.Cancel(operation.OfflineStream)
			}
		})()
		err := streamDisks(ctx, g, func(ctx context.Context, i int, progress func(done, total int64)) error {
			return stream.StreamFromBacking(ctx, disks[i].Name, g.DiskFile(disks[i]).Path, progress)
		})
		if err != nil && ctx.Err() != nil {
			return errInterrupted
		}
		return err
	})
}

// streamDisks streams a guest's disks one at a time, and publishes the progress.
func streamDisks(ctx context.Context, g *guest.Guest, stream func(_ context.Context, diskIndex int, progress func(done, total int64)) error) error {
	var before, totalSize int64
	disks := g.State().Record().InstantRestore.Disks
	for _, d := range disks {
		totalSize += d.Size
	}
	for _, d := range disks {
		index := slices.IndexFunc(g.Spec().Disks, func(other specs.Disk) bool { return other.Name == d.Name })
		err := stream(ctx, index, func(done, total int64) {
			part := float64(done) / float64(max(total, 1)) * float64(d.Size)
			g.SetInstantRestoreProgress((float64(before) + part) / float64(max(totalSize, 1)))
		})
		if err != nil {
			return err
		}
		before += d.Size
	}
	return nil
}
