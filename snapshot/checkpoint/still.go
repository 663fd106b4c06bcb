package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"time"

	"vmctl/snapshot/memory"
)

// Capture is a point-in-time capture of a guest, to be stored as a snapshot.
type Still struct {
	Time     time.Time
	Pause    time.Duration // how long the guest was paused
	RunState string        // QEMU's run state before the pause
	Devices  []byte
	Memory   *memory.Content // nil if only the disks were captured; its holder must close it
	// Since names an earlier capture. Memory then holds only the pages that may have changed since
	// that capture. If Since is empty, Memory is complete.
	Since string
	// Baseline lets the next capture be incremental. Close closes Baseline unless the caller has
	// taken it and set the field to nil.
	Baseline *memory.Baseline
}

// CaptureConfig describes a one-time capture of a guest.
type StillConfig struct {
	UUID    string
	Machine Machine
	Counter string // path of the counter file that numbers the pauses
	Turns   *Turns // serializes the pauses of this node's guests
	Log     *slog.Logger

	RAM       string // path of the RAM file; empty to capture only the disks
	RAMSize   int64
	Dirty     *memory.DirtyLog
	PID       int                         // QEMU's process ID
	DiskFiles func() []string             // see ProtectorConfig
	Screen    func(context.Context) error // see ProtectorConfig

	Take
}

// CaptureOptions controls how a guest is captured.
type Take struct {
	// Disks captures the disks. It is called while the guest is paused.
	Disks func(context.Context) error
	// Around, if set, must call do, which pauses and captures the guest. It lets the caller act on
	// the guest immediately before and after the pause.
	Around func(ctx context.Context, do func(context.Context) error) error
	ID     string // name of the capture
	Spool  memory.SpoolOptions
}

func (t Take) around(ctx context.Context, do func(context.Context) error) error {
	if t.Around == nil {
		return do(ctx)
	}
	return t.Around(ctx, do)
}

// errClosed means that the Protector has been closed.
var errClosed = errors.New("the protection of the guest has ended")

// lockCapture serializes checkpoints and snapshots. The caller must call release.
func (p *Protector) use(ctx context.Context) (release func(), err error) {
	select {
	case p.using <- struct{}{}:
		return func() { <-p.using }, nil
	case <-p.closed:
		return nil, errClosed
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// HasCheckpoints reports whether the Protector replicates guest memory as well as disks.
func (p *Protector) Copies() bool { return p.sender != nil }

// Capture captures the guest between two checkpoints, with or without its memory. Checkpoints
// continue while most of the memory is copied.
func (p *Protector) Still(ctx context.Context, take Take, withMemory bool) (still Still, err error) {
	if withMemory {
		still, err = p.takeOnce(ctx, take)
	} else if release, failed := p.use(ctx); failed != nil {
		err = failed
	} else {
		defer release()
		still, err = p.takeDisks(ctx, take)
	}
	if err != nil {
		err = fmt.Errorf("take the guest at one instant: %w", err)
	}
	return still, err
}

// CaptureGuest captures a guest that has no checkpoints.
func TakeStill(ctx context.Context, c StillConfig) (still Still, err error) {
	p := &Protector{log: c.Log.With("guest", c.UUID), using: make(chan struct{}, 1), config: ProtectorConfig{
		UUID: c.UUID, Machine: c.Machine, Counter: c.Counter, Turns: c.Turns, Log: c.Log,
		RAM: c.RAM, RAMSize: c.RAMSize, Dirty: c.Dirty, PID: c.PID, Screen: c.Screen, DiskFiles: c.DiskFiles,
	}}
	defer p.serving.Wait()
	if c.RAM == "" {
		defer c.Turns.take(ctx)()
	}
	return p.Still(ctx, c.Take, c.RAM != "")
}

// Close releases the captured memory and the baseline.
func (s *Still) Close() (err error) {
	s.Baseline.Close()
	if s.Baseline = nil; s.Memory != nil {
		err = s.Memory.Close()
		s.Memory = nil
	}
	return err
}

// captureWithMemory spools most of the memory while the guest runs, and the remainder while it is
// paused.
func (p *Protector) takeOnce(ctx context.Context, take Take) (still Still, err error) {
	image, err := memory.Open(p.config.RAM, p.config.RAMSize)
	if err != nil {
		return still, err
	}
	defer image.Close()
	spool, err := memory.NewSpool(image, p.config.Dirty, take.Spool)
	if err != nil {
		return still, err
	}
	defer func() { err = errors.Join(err, spool.Close()) }()
	if err := catchUp(ctx, spool); err != nil {
		return still, err
	}
	taken, err := p.pauseFor(ctx, take, spool)
	if err != nil {
		return still, err
	}
	still = Still{Time: taken.at, Pause: taken.pause, RunState: taken.RunState, Devices: taken.Blob, Since: spool.Since()}
	still.Memory, still.Baseline, err = spool.Finish(take.ID)
	return still, err
}

// precopyToSpool spools the running guest's memory for as long as the passes shrink.
func catchUp(ctx context.Context, spool *memory.Spool) error {
	var c convergence
	for changed := uint64(unknownPages); ; {
		left := spool.Refresh()
		if !spool.Tracked() {
			left = changed
		}
		if c.next(left, 0) != copyAgain {
			return nil
		}
		stats, err := spool.Pass(ctx)
		if err != nil {
			return err
		}
		changed = stats.Pages
	}
}

func (p *Protector) pauseFor(ctx context.Context, take Take, spool *memory.Spool) (taken instant, err error) {
	release, err := p.use(ctx)
	if err != nil {
		return taken, err
	}
	defer release()
	p.writeBehind(ctx)
	if spool.Tracked() { // catch up after a possibly long wait for the lock
		if err := catchUp(ctx, spool); err != nil {
			return taken, err
		}
	}
	if taken.Sequence, err = p.number(); err != nil {
		return taken, err
	}
	limit := max(bufferSize(p.config.RAMSize), min(burstSize(p.config.RAMSize), take.Spool.Room))
	taken.kept, taken.copyMemory = take.Disks, func(ctx context.Context) (memory.Stats, error) {
		spool.RefreshStopped()
		return spool.Drain(ctx, limit, runtime.NumCPU())
	}
	defer p.config.Turns.take(ctx)()
	err = take.around(ctx, func(ctx context.Context) error { return p.takeInstant(ctx, &taken, pauseBound, nil) })
	return taken, err
}

// captureDisksOnly pauses the guest to capture its disks, without memory or device state.
func (p *Protector) takeDisks(ctx context.Context, take Take) (still Still, err error) {
	if still.RunState, err = p.config.Machine.Doing(ctx); err != nil {
		return still, err
	}
	p.writeBehind(ctx)
	err = take.around(ctx, func(ctx context.Context) error {
		asked := time.Now()
		defer func() { still.Pause = time.Since(asked) }()
		return p.withoutWrites(ctx, func(ctx context.Context) error {
			still.Time = time.Now()
			return take.Disks(ctx)
		})
	})
	return still, err
}
