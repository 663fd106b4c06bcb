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
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot"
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
	err = ir.streamUntilDone(ctx, g, disks)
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

// streamUntilDone runs block streaming, whether or not the guest runs, and retries until all disks are complete.
func (ir *InstantRestorer) streamUntilDone(ctx context.Context, g *guest.Guest, sources []*snapshot.InstantRestoreDisk) error {
	for {
		var m *state.Machine
		err := g.Await(ctx, func(s *state.State) bool { m = s.Machine(); return m != nil || s.Lifecycle() == state.Stopped })
		if err != nil {
			return err
		}
		if m == nil {
			err = ir.streamOffline(ctx, g, sources)
		} else if err = streamDisks(ctx, g, sources, m.StreamFromBacking); err != nil {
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
func (ir *InstantRestorer) streamOffline(ctx context.Context, g *guest.Guest, sources []*snapshot.InstantRestoreDisk) error {
	var work func() error
	g.TryStep(func() { work = ir.beginOfflineStream(ctx, g, sources) })
	if work == nil {
		return errInterrupted
	}
	return work()
}

// beginOfflineStream must be called within a step. It returns nil if the guest is busy or not stopped.
func (ir *InstantRestorer) beginOfflineStream(ctx context.Context, g *guest.Guest, sources []*snapshot.InstantRestoreDisk) (work func() error) {
	offline := vm.OfflineStream{QEMU: ir.qemu, Layout: g.Layout, Log: g.Log}
	disks := g.Spec().Disks
	return g.Operations.BeginOfflineWork(ctx, operation.OfflineStream, func(ctx context.Context) error {
		defer task.Start(ctx, func(ctx context.Context) { // not every start is an operation
			if g.Await(ctx, (*state.State).ShouldRun) == nil {
				g.Operations.Cancel(operation.OfflineStream)
			}
		})()
		err := streamDisks(ctx, g, sources, func(ctx context.Context, i int, stream vm.Stream) error {
			return offline.StreamFromBacking(ctx, disks[i].Name, g.DiskFile(disks[i]).Path, stream)
		})
		if err != nil && ctx.Err() != nil {
			return errInterrupted
		}
		return err
	})
}

// streamDisks streams a guest's disks one at a time, and publishes the progress.
func streamDisks(ctx context.Context, g *guest.Guest, sources []*snapshot.InstantRestoreDisk,
	streamDisk func(_ context.Context, diskIndex int, _ vm.Stream) error,
) error {
	var before, totalSize int64
	for _, source := range sources {
		totalSize += source.Size()
	}
	for _, source := range sources {
		index := slices.IndexFunc(g.Spec().Disks, func(d specs.Disk) bool { return d.Name == source.Disk.Name })
		progress := func(done, total int64) {
			part := float64(done) / float64(max(total, 1)) * float64(source.Size())
			g.SetInstantRestoreProgress((float64(before) + part) / float64(max(totalSize, 1)))
		}
		err := streamDisk(ctx, index, vm.Stream{DataRanges: source.RangesToStream, NBDSocket: run.NBDExportSocket(g.Layout), Progress: progress})
		if err != nil {
			return err
		}
		before += source.Size()
	}
	return nil
}
