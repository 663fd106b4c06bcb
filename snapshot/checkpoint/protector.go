package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/nbd"
	"vmctl/snapshot/replica"
	"vmctl/vm"
)

// Machine is what runs the guest, as a Protector needs it.
type Machine interface {
	// Doing is QEMU's word for what the guest does.
	Doing(ctx context.Context) (string, error)
	// StandStill stops the guest's processors and flushes its disks; Continue lets it
	// go on.
	StandStill(ctx context.Context) error
	Continue(ctx context.Context) error
	// SaveDevices returns the device state of the stopped guest.
	SaveDevices(ctx context.Context) ([]byte, error)
	// BeginPause tells the guard that the guest is about to be stopped for a
	// checkpoint, for bound at most.
	BeginPause(ctx context.Context, id uint64, bound time.Duration) error
	// EndPause tells the guard that the guest runs again; ended means that the
	// guard had continued it before.
	EndPause(ctx context.Context, id uint64) (ended bool, err error)
	// Exclusive runs f while nobody else changes the run state.
	Exclusive(ctx context.Context, f func(context.Context) error) error
}

// Mirror is the machine's side of the disks' replication: it carries every write of
// the guest to the replicator before the guest hears that it is done, and shows the
// disks for the compare.
type Mirror interface {
	// Start makes everything anew. The replicator must listen already.
	Start(ctx context.Context) error
	// Stop takes everything down: the disks are as before Start. An ErrMirror says that
	// one has failed; then it is for Force, under which the guest must not write.
	Stop(ctx context.Context) error
	Force(ctx context.Context) error
	// Check returns nil if every write of every disk is carried now, and was since Start.
	Check(ctx context.Context) error
	// Waiting is Check, and says which of the disks that the replicator misses a
	// connection of has a write under way; empty: none.
	Waiting(ctx context.Context, missing []string) (disk string, err error)
}

// Output is what the guest sends to the world.
type Output interface {
	// Hold begins to hold. again: what has left until then may be missing in the last
	// checkpoint, so the replica counts from the next one on.
	Hold(ctx context.Context) (again bool, err error)
	// Mark says that the guest stands still: what it has sent belongs to checkpoint n.
	// held: what it sends from here on waits.
	Mark(n uint64) (held bool)
	// Release says that the peer has checkpoint n.
	Release(n uint64)
	// Waits tells when something was sent that no checkpoint has yet; nil: not at present.
	Waits() <-chan time.Time
}

// Disk is a disk of the guest.
type Disk struct {
	Name string
	Size int64 // bytes, as the guest sees it
}

// ProtectorConfig describes the guest to protect.
type ProtectorConfig struct {
	UUID  string
	Epoch uint64
	RAM   string // path of the RAM file; empty: disks only, no checkpoints
	// Screen, if set, brings memory that QEMU keeps to itself into the RAM file,
	// with the guest stopped. ErrNotYet: the guest cannot be taken just now.
	Screen  func(ctx context.Context) error
	RAMSize int64
	Dirty   *memory.DirtyLog // of the RAM file; nil: every checkpoint hashes all of it
	PID     int              // of QEMU
	Spec    []byte           // hash of what the device state belongs to
	Counter string           // file that numbers the checkpoints
	Disks   []Disk
	// DiskFiles are the paths of the disks at present; it may be nil.
	DiskFiles func() []string
	Mirror    Mirror            // of these disks
	Target    string            // unix socket on which the mirror finds the replicator
	Export    string            // unix socket on which the mirror shows the disks
	Map       mirror.MapOptions // where it is kept which chunks may differ
	Activity  *ActivityConfig   // nil: everything is compared whenever the mirrors start
	Rate      func() int64      // bytes a second that a resync may examine; nil or 0: no bound
	Machine   Machine
	Share     *replica.Share // the way to the peer, with this node's other guests; nil: alone
	Turns     *Turns         // serializes the pauses of this node's guests

	// Output is what the guest sends; nil: nobody wants to hold it.
	Output Output
	// Budget is what that may cost. When checkpoints are taken follows from it; nil: nothing
	// is held.
	Budget func() Budget
	// Pace is how the guest is copied at present; nil: as protection does it.
	Pace func() Pace
	// Connections gives those of the guest that are open; nil: nobody knows them.
	Connections func() []byte
	// Lost returns the time that the guest's clock has lost in pauses; nil: it is not counted.
	Lost func() time.Duration
	// Outdated says that the peer's replica is durably outdated now, or that
	// there is none: only then may writes go without it from the start.
	Outdated bool
	Detached func() bool // whether it is at present; nil: it is not known
	// Room is how many bytes of memory this host can spare; nil: it is not known.
	Room func() int64
	// Degrade makes the peer's replica durably outdated; see replicator.Options.
	Degrade func(ctx context.Context) error
	// Synced is called when the replica is complete: with disks only, when they
	// are in sync; else when the first checkpoint is committed.
	Synced func(ctx context.Context) error
	Log    *slog.Logger

	ackDeadline time.Duration // tests: see replicator.Options; 0: the default
	patience    time.Duration // tests: in place of ackTimeout; 0: that
}

// Protector keeps one running guest's replica up to date. It lives as long as
// QEMU, its links to the peer come and go.
type Protector struct {
	config      ProtectorConfig
	log         *slog.Logger
	replicator  *mirror.Replicator // nil: no disks
	sender      *replica.Sender    // nil: no checkpoints
	activity    *activityLogger    // nil: no disks, or no ledger
	quiesced    atomic.Bool        // the guest is paused for good, and all of its writes are mirrored
	image       *memory.Image
	copy        *memory.Copy
	precopied   precopied
	holdsOutput bool // on this link, by now; with checkpoints' goroutine
	auditor     auditor
	work        work      // of the guest; with checkpoints' goroutine
	waits       time.Time // since when output waits for the next checkpoint; zero: none does
	rhythm      rhythm    // with checkpoints' goroutine
	told        []byte    // the connections that the peer has heard of; with checkpoints' goroutine
	serving     sync.WaitGroup
	stop        context.CancelFunc
	failed      chan error // the replicator ended by itself
	unmirrored  chan error // a mirror was found failed as the disks were complete
	handings    chan handing
	voidings    chan voiding
	errands     chan errand
	using       chan struct{} // holds a token while somebody numbers and makes a pause, or uses the copy
	closed      chan struct{}
	writing     atomic.Bool // a write-behind is under way

	mu      sync.Mutex
	last    Report
	news    chan struct{} // closed when there is another one; nil: nobody waits for it
	strain  string
	tooBusy time.Time     // when the last attempt began that pre-copy has given up
	loop    chan struct{} // closed when no more checkpoints are taken on the present link
}

// NewProtector opens what is needed and serves the disks' mirrors. StartMirror
// joins QEMU to it.
func NewProtector(config ProtectorConfig) (_ *Protector, err error) {
	p := &Protector{config: config, log: config.Log.With("guest", config.UUID), failed: make(chan error, 1), unmirrored: make(chan error, 1), handings: make(chan handing), voidings: make(chan voiding), errands: make(chan errand), using: make(chan struct{}, 1), closed: make(chan struct{})}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.closeMemory())
		}
	}()
	if config.RAM != "" {
		if err := p.openMemory(); err != nil {
			return nil, fmt.Errorf("protect the guest: %w", err)
		}
	}
	ctx, stop := context.WithCancel(context.Background())
	p.stop = stop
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
		Guest: config.UUID, Epoch: config.Epoch, Disks: config.replicatorDisks(), Outdated: config.Outdated,
		Map: config.Map, Rate: config.Rate, Degrade: config.Degrade, InSync: p.disksSynced, AckDeadline: config.ackDeadline,
	}
	if config.Activity != nil {
		if p.activity, err = newActivityLogger(p); err != nil {
			return err
		}
		listener, err := mirror.Listen(p.activity.Tracking.Intent)
		if err != nil {
			return fmt.Errorf("listen for the activity log: %w", err)
		}
		p.serving.Go(func() {
			if err := p.activity.server().Serve(ctx, listener); err != nil {
				p.log.Error("the activity log is not served any more", "error", errors.Join(err, p.activity.Ledger.DropActivityLog()))
			}
		})
		options.Ledger, options.Written, options.Check = p.activity.Ledger, p.activity.written, config.Mirror.Check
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
			p.failed <- err
		}
	})
	return nil
}

// replicatorDisks describes the disks to the replicator.
func (c *ProtectorConfig) replicatorDisks() []mirror.Disk {
	var disks []mirror.Disk
	export := c.Export
	for _, d := range c.Disks {
		disks = append(disks, mirror.Disk{
			Name: d.Name, Size: d.Size, Socket: c.Target,
			Source: func(ctx context.Context) (mirror.Source, error) { return nbd.Dial(ctx, export, d.Name) },
		})
	}
	return disks
}

// ackTimeout bounds how long a checkpoint makes no progress.
const ackTimeout = 5 * time.Second

// StartMirror starts new mirrors from QEMU's disks to the replicator. The next resync covers the
// writes that went past the mirrors, also if this process dies meanwhile.
func (p *Protector) StartMirror(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	if err := p.unmirror("the disk mirrors are being started"); err != nil {
		return err
	}
	if err := p.endMirror(ctx); err != nil {
		return err
	}
	if err := p.config.Mirror.Start(ctx); err != nil {
		return err
	}
	return p.remirror(ctx, false)
}

// StopMirror takes QEMU's mirrors down; the disks are then written here alone. The
// replica must be outdated durably, and no Protect under way: writes that wait for
// the lost link go on at once.
func (p *Protector) StopMirror(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.NoteOutdated()
	if p.activity != nil && p.activity.stop != nil {
		p.activity.halt()
		if err := p.activity.rotate(ctx, nil); err != nil {
			p.log.Info("the next resync also compares recent writes", "reason", err)
		}
	}
	if err := p.unmirror("the disk mirrors are stopped"); err != nil {
		return err
	}
	if err := p.endMirror(ctx); err != nil || p.activity == nil {
		return err
	}
	return p.activity.Tracking.RemoveFilters(ctx)
}

// endMirror takes the mirrors down, whatever state they are in.
func (p *Protector) endMirror(ctx context.Context) error {
	err := p.config.Mirror.Stop(ctx)
	if !errors.Is(err, vm.ErrMirror) {
		return err
	}
	return p.withoutWrites(ctx, p.config.Mirror.Force)
}

// disksSynced is the replicator's word that the peer's disks are complete, which
// they are if no write has gone past the mirrors: a failed one stays failed.
func (p *Protector) disksSynced(ctx context.Context) error {
	if err := p.config.Mirror.Check(ctx); err != nil {
		select {
		case p.unmirrored <- err:
		default: // told already
		}
		return err
	}
	if p.sender != nil {
		return nil // the replica counts with its first checkpoint
	}
	return p.config.Synced(ctx)
}

// Dial opens a stream of a purpose to the peer, which says what it is about.
type Dial func(ctx context.Context) (Stream, mirror.Peer, error)

// Protect runs one link to the peer until it is lost or ctx ends and says why.
// interval gives the time from one checkpoint to the next.
func (p *Protector) Protect(ctx context.Context, disks, checkpoints Dial, interval func() time.Duration) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var parts sync.WaitGroup
	defer parts.Wait()
	defer cancel(nil)
	select {
	case <-p.unmirrored: // of an earlier link; the caller has seen to the mirrors
	default:
	}
	if p.replicator != nil {
		stream, peer, err := disks(ctx)
		if err != nil {
			return err
		}
		parts.Go(func() { cancel(p.replicator.Attach(ctx, stream, peer)) })
	}
	if p.sender == nil {
		return p.watch(ctx)
	}
	if err := p.waitDisks(ctx); err != nil {
		return err
	}
	stream, _, err := checkpoints(ctx)
	if err != nil {
		return err
	}
	defer p.sender.Close()
	if _, err := p.sender.Attach(ctx, stream); err != nil {
		return err
	}
	p.precopied = precopied{changed: unknownPages}
	defer p.setStrain("")
	defer p.looping()()
	return p.checkpoints(ctx, interval)
}

// watch looks after the mirror of a guest that has no checkpoints.
func (p *Protector) watch(ctx context.Context) error {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.failed:
			return err
		case err := <-p.unmirrored:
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

// waitDisks waits until every disk is in sync.
func (p *Protector) waitDisks(ctx context.Context) error {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for p.replicator != nil && p.replicator.State().Phase != mirror.InSync {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.failed:
			return err
		case err := <-p.unmirrored:
			return err
		case <-ticker.C:
		}
	}
	return nil
}

// Last is the newest committed checkpoint; the zero Report if there is none.
func (p *Protector) Last() Report {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

// Watch is Last, and a channel that is closed when there is a newer one.
func (p *Protector) Watch() (Report, <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.news == nil {
		p.news = make(chan struct{})
	}
	return p.last, p.news
}

// Disks is where the disks' replication stands.
func (p *Protector) Disks() mirror.State {
	if p.replicator == nil {
		return mirror.State{Phase: mirror.InSync}
	}
	return p.replicator.State()
}

// Close ends everything; no Protect may be under way. QEMU must be gone, or its
// mirrors stopped: their writes find nobody.
func (p *Protector) Close() error {
	close(p.closed)
	p.using <- struct{}{} // for good
	if p.activity != nil {
		p.activity.halt()
	}
	p.stop()
	p.serving.Wait()
	if p.activity != nil {
		return errors.Join(p.activity.close(), p.closeMemory())
	}
	return p.closeMemory()
}

// Quiesced reports whether the guest was handed over, so that killing QEMU interrupts no write.
func (p *Protector) Quiesced() bool { return p.quiesced.Load() }
