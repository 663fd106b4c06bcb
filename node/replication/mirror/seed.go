package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"vmctl/node/replication/ledger"
)

const (
	// seedRemainder is the amount of changed data that is left to the resync.
	seedRemainder = 32 << 20
	maxSeedPasses = 16
	// seedAckTimeout is generous, because no guest write waits for a seed.
	seedAckTimeout   = 10 * time.Second
	seedPollInterval = 20 * time.Millisecond
)

// ErrSeedUntracked means that the ledger has lost track of a disk, as after a snapshot restore. The Seeder
// must not be used again.
var ErrSeedUntracked = errors.New("a disk was replaced or modified during the copy")

// SeedOptions configure a Seeder.
type SeedOptions struct {
	Guest     string
	Epoch     uint64
	Disks     []Disk
	Ledger    *ledger.Ledger // the owner's, which must learn of every guest write
	RateLimit func() int64
	// IsFinal says that the guest has no write in flight and makes none. The copy is then marked consistent.
	IsFinal bool
}

// Seeder copies a guest's disks to its future replica, while a Replicator still serves the present
// one. It receives no guest writes. Instead it copies in passes, each of which covers what the ledger
// has seen written during the pass before. The result is inconsistent, but the first resync compares
// only the chunks written since the last pass began.
type Seeder struct {
	r       *Replicator // is never served, so it does not declare the copy consistent by itself
	ledger  *ledger.Ledger
	pass    string // ID of the current pass, or "" before the first
	passes  int
	size    int64 // bytes that the current pass covers
	isLast  bool
	isFinal bool
}

// NewSeeder returns a Seeder that is idle until Copy is called.
func NewSeeder(opts SeedOptions, log *slog.Logger) (*Seeder, error) {
	unused := func(context.Context) error { return errors.ErrUnsupported }
	r, err := New(Options{
		Guest: opts.Guest, Epoch: opts.Epoch, Disks: opts.Disks, RateLimit: opts.RateLimit, AckTimeout: seedAckTimeout,
		MarkReplicaOutdated: unused, MarkReplicaInSync: unused,
	}, log)
	return &Seeder{r: r, ledger: opts.Ledger, isFinal: opts.IsFinal}, err
}

// State returns the progress of the current pass. It may be called during Copy.
func (s *Seeder) State() State { return s.r.State() }

// Copy completes the seed over stream, and closes the stream. After an error, another call
// continues where this one stopped.
func (s *Seeder) Copy(ctx context.Context, stream Stream, peer ReplicaInfo) error {
	if s.pass == "" {
		s.beginFirstPass(peer)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	detached := make(chan struct{})
	go func() {
		defer close(detached)
		cancel(s.r.AttachStream(ctx, stream, peer))
	}()
	defer func() { cancel(nil); <-detached }()
	for {
		l, err := s.awaitPass(ctx)
		if err != nil {
			return err
		}
		if s.isLast && s.isFinal {
			if err := l.awaitConsistent(ctx); err != nil {
				return err
			}
		}
		if s.isLast {
			return s.storeGeneration(ctx, l)
		}
		if err := s.beginNextPass(l); err != nil {
			return err
		}
	}
}

func (s *Seeder) beginFirstPass(peer ReplicaInfo) {
	r := s.r
	var differing ledger.ChunksByDisk
	s.pass, differing = s.ledger.BeginSeed(r.diskNames(), peer.Ledger)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.bitmap, r.replica = newResyncBitmap(r.opts.Disks), peer.Replica
	s.size = s.queue(differing)
}

// beginNextPass queues what the guest has written during the last pass. The new pass is the last if
// it is short, or if the guest writes about as fast as the seed is copied.
func (s *Seeder) beginNextPass(l *link) error {
	r, previous := s.r, s.size
	var changed ledger.ChunksByDisk
	s.pass, changed = s.ledger.BeginSeedPass(r.diskNames())
	if len(changed) < len(r.opts.Disks) { // the open readers may belong to replaced files
		return ErrSeedUntracked
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s.size, s.passes = s.queue(changed), s.passes+1
	s.isLast = s.size <= seedRemainder || s.size >= previous/10*9 || s.passes >= maxSeedPasses
	if s.size > 0 && !l.inconsistent { // an earlier seed may have been final
		l.beginHold(ResyncBegin{})
	}
	l.resyncBytes += s.size
	l.requeues++
	l.wakeWorkers()
	return nil
}

// queue marks chunks dirty, and all of each disk that has no entry. s.r.mu must be held.
func (s *Seeder) queue(chunks ledger.ChunksByDisk) (bytes int64) {
	all := ledger.ChunksByDisk{}
	for _, d := range s.r.opts.Disks {
		if set, known := chunks[d.Name]; known {
			all[d.Name] = set
		} else {
			all.Add(d.Name, 0, d.Size)
		}
	}
	bytes, _ = s.r.addDirty(all) // the bitmap has no file that could fail
	return bytes
}

// awaitPass waits until the peer has acknowledged all queued chunks.
func (s *Seeder) awaitPass(ctx context.Context) (*link, error) {
	ticker := time.NewTicker(seedPollInterval)
	defer ticker.Stop()
	for {
		s.r.mu.Lock()
		l, isClean := s.r.link, s.r.bitmap.isClean()
		s.r.mu.Unlock()
		if l != nil && l.ctx.Err() == nil && isClean {
			return l, nil
		}
		select {
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		case <-ticker.C:
		}
	}
}

// storeGeneration has the peer flush its copy and store the ID of the last pass.
func (s *Seeder) storeGeneration(ctx context.Context, l *link) error {
	s.r.mu.Lock()
	l.push(frame{KindGenerationProposal, &ledger.DataGenerationProposal{Generation: s.pass}})
	s.r.mu.Unlock()
	select {
	case <-l.accepted:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait until the seed is durable: %w", context.Cause(ctx))
	}
}
