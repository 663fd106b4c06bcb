package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"vmctl/snapshot/memory"
)

// Still is a guest as it was at one instant, for whoever keeps it.
type Still struct {
	Time     time.Time
	Pause    time.Duration // it stood still
	RunState string        // before that, in QEMU's words
	Devices  []byte
	Memory   *memory.Content // nil: only its disks were taken; else whoever has it closes it
	// Since is an earlier instant: the memory has only what may have changed since then. Empty:
	// it has all.
	Since string
}

// StillConfig describes a guest to be taken once.
type StillConfig struct {
	UUID    string
	Machine Machine
	Counter string // file that numbers the pauses
	Turns   *Turns // to stand still, with this node's other guests
	Log     *slog.Logger

	RAM     string // path of the RAM file; empty: the memory is not taken
	RAMSize int64
	PID     int                         // of QEMU
	Screen  func(context.Context) error // see ProtectorConfig
	// Kept is the fingerprint of an earlier instant's memory, Since its name: what has not changed
	// is not copied. nil: all is.
	Kept  *memory.Fingerprint
	Since string

	Take
}

// Take says how a guest is taken.
type Take struct {
	// Disks is called while the guest stands still, and takes its disks.
	Disks func(context.Context) error
	// Around, if set, calls do, in which the guest stands still: what else the guest is to do
	// for it is done before and after that, as close as can be.
	Around func(ctx context.Context, do func(context.Context) error) error
	// ID names the instant. Usable says whether one that is kept has the memory: then only what
	// may have changed since is copied. nil: none is.
	ID     string
	Usable func(id string) bool
}

func (t Take) around(ctx context.Context, do func(context.Context) error) error {
	if t.Around == nil {
		return do(ctx)
	}
	return t.Around(ctx, do)
}

// errClosed: nobody protects the guest any more.
var errClosed = errors.New("the protection of the guest has ended")

// use has the copy of the guest's memory be the caller's until release: checkpoints, and
// whoever keeps the guest, take turns.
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

// Copies says whether there is a copy of the guest's memory for checkpoints.
func (p *Protector) Copies() bool { return p.sender != nil }

// Still takes the guest between two checkpoints, with its memory or without. The next
// checkpoint waits until the memory is copied on this host.
func (p *Protector) Still(ctx context.Context, take Take, withMemory bool) (still Still, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("take the guest at one instant: %w", err)
		}
	}()
	release, err := p.use(ctx)
	if err != nil {
		return still, err
	}
	defer release()
	if !withMemory {
		return p.takeDisks(ctx, take)
	}
	if still, err = p.takeOnce(ctx, take); err != nil {
		return still, err
	}
	since, changed := p.since.Kept(take.Usable)
	p.since.Take(take.ID)
	if changed != nil {
		still.Since = since
		still.Memory, err = p.shadow.CopyPart(ctx, changed)
		return still, err
	}
	copied, err := p.shadow.Copy(ctx)
	if err == nil {
		still.Memory, err = copied.Keep()
	}
	return still, err
}

// Kept says that somebody has kept the guest as it was at an instant.
func (p *Protector) Kept(id string) { p.since.Keep(id) }

// ForgetKept has the next instant have all of the memory.
func (p *Protector) ForgetKept() { p.since.Forget() }

// TakeStill takes a guest whose memory nobody copies for a peer meanwhile.
func TakeStill(ctx context.Context, c StillConfig) (still Still, err error) {
	p := &Protector{log: c.Log.With("guest", c.UUID), config: ProtectorConfig{
		UUID: c.UUID, Machine: c.Machine, Counter: c.Counter, Turns: c.Turns, Log: c.Log, RAM: c.RAM, RAMSize: c.RAMSize, PID: c.PID, Screen: c.Screen,
		Noted: func(string, string) {}, // it is looked at once
	}}
	if c.RAM == "" {
		defer c.Turns.take(ctx)()
		return p.takeDisks(ctx, c.Take)
	}
	if p.image, err = memory.Open(c.RAM, c.RAMSize); err == nil {
		if c.Kept == nil {
			p.shadow, err = memory.NewShadow(c.RAMSize)
		} else {
			p.part = true
			p.shadow, err = memory.NewPart(c.RAMSize, c.Kept)
		}
	}
	if err == nil {
		p.finder = memory.NewFinder(p.image, p.shadow, memory.NewDelta(p.shadow.Pages()), p.tracker(), p.compareAll)
		still, err = p.takeOnce(ctx, c.Take)
	}
	if err == nil {
		if still.Memory, err = p.shadow.Keep(); err == nil {
			p.shadow = nil
		}
	}
	if err = errors.Join(err, p.closeMemory()); err == nil {
		still.Since = c.Since
		return still, nil
	}
	return Still{}, errors.Join(fmt.Errorf("take the guest at one instant: %w", err), still.Close())
}

// Close lets go of what was taken.
func (s *Still) Close() (err error) {
	if s.Memory != nil {
		err = s.Memory.Close()
		s.Memory = nil
	}
	return err
}

// takeOnce brings the memory over while the guest runs, and the rest while it stands still.
func (p *Protector) takeOnce(ctx context.Context, take Take) (Still, error) {
	taken := instant{kept: take.Disks}
	var err error
	if taken.Sequence, err = p.number(); err != nil {
		return Still{}, err
	}
	if p.shadow.Held() == 0 {
		if err := p.finder.Follow(ctx, nil); err != nil {
			return Still{}, err
		}
	}
	p.passes.due = !p.part
	if _, _, err := p.lookAhead(ctx); err != nil {
		return Still{}, err
	}
	defer p.config.Turns.take(ctx)()
	err = take.around(ctx, func(ctx context.Context) error { return p.takeInstant(ctx, &taken, pauseBound, nil) })
	if err != nil {
		return Still{}, err
	}
	return Still{Time: taken.at, Pause: taken.pause, RunState: taken.RunState, Devices: taken.Blob}, nil
}

// takeDisks has the guest stand still for its disks alone.
func (p *Protector) takeDisks(ctx context.Context, take Take) (still Still, err error) {
	if still.RunState, err = p.config.Machine.Doing(ctx); err != nil {
		return still, err
	}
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
