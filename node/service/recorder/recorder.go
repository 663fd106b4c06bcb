package recorder

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"vmctl/node/availability"
	"vmctl/node/events"
	"vmctl/node/history"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm/wait"
)

// retryDelay follows a failure of the archive or of a connection.
const retryDelay = 2 * time.Second

// Service implements api.HistoryReporter.
type Service struct {
	service.Base
	limits      history.Limits
	isProtected func(uuid string) bool

	mu      sync.Mutex
	archive *history.Archive // nil unless it is open
	failure error            // why it is not, or cannot be written
	reopen  context.CancelFunc
	watches map[string]availability.Watch // those in progress, by node; the archive has all their changes
	ticked  chan struct{}                 // closed and replaced when this node's watch has advanced
}

// New returns a Service that keeps entries for maxAge, or else for the default. isProtected gives the latest verdict on a guest.
func New(base service.Base, maxAge time.Duration, isProtected func(uuid string) bool) *Service {
	return &Service{
		Base: base, limits: history.Limits{Age: cmp.Or(maxAge, history.DefaultMaxAge), Bytes: history.MaxBytes}, isProtected: isProtected,
		watches: map[string]availability.Watch{}, ticked: make(chan struct{}),
	}
}

// Run records until ctx is done.
func (s *Service) Run(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, retryDelay) {
		archive, err := s.open()
		if s.noteWrite(err) {
			s.record(ctx, archive)
		}
	}
}

func (s *Service) path() string { return filepath.Join(s.StateDir, history.FileName) }

// open replaces a damaged file, because the other hosts fill the new one.
func (s *Service) open() (*history.Archive, error) {
	archive, err := history.Open(s.path(), s.Node, s.Boot.ID(), s.Log)
	if !errors.Is(err, store.ErrCorrupt) {
		return archive, err
	}

	aside := s.path() + ".damaged"
	renameErr := os.Rename(s.path(), aside)
	if renameErr != nil {
		return nil, errors.Join(err, renameErr)
	}
	text := fmt.Sprintf("this node's copy of the site's history is damaged, and is now %s; it gets what the other nodes have: %v", aside, err)
	s.Journal.Record(events.Warning, "history-damaged", "", text)
	return history.Open(s.path(), s.Node, s.Boot.ID(), s.Log)
}

// record uses an archive until ctx is done or the archive has failed, and closes it.
func (s *Service) record(ctx context.Context, archive *history.Archive) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	archive.TrackWatches(s.watchesInProgress)
	s.setArchive(archive, cancel)

	var tasks sync.WaitGroup
	tasks.Go(func() { newObserver(s, archive).run(ctx) })
	tasks.Go(func() { s.followOwnEvents(ctx, archive) })
	tasks.Go(func() { s.maintain(ctx, archive) })
	task.ForEach(ctx, availability.Resolution, s.sources, func(ctx context.Context, from source) { s.follow(ctx, archive, from) })
	tasks.Wait()

	s.setArchive(nil, nil)
	err := archive.Close()
	if err != nil {
		s.Log.Warn("cannot close the site's history", "error", err)
	}
}

func (s *Service) setArchive(archive *history.Archive, reopen context.CancelFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.archive, s.reopen = archive, reopen
}

// noteWrite reports whether a write has succeeded. It logs the first of a series of failures.
func (s *Service) noteWrite(err error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	if err != nil && s.failure == nil {
		s.Log.Warn("cannot record the site's history", "error", err)
	}
	s.failure = err
	if store.IsFatal(err) && s.reopen != nil {
		s.reopen()
	}
	return err == nil
}

// maintain checkpoints and prunes the archive.
func (s *Service) maintain(ctx context.Context, archive *history.Archive) {
	lastCheckpoint := time.Now()
	task.Every(ctx, time.Minute, func() {
		if time.Since(lastCheckpoint) >= history.CheckpointInterval {
			lastCheckpoint = lastCheckpoint.Add(time.Since(lastCheckpoint).Truncate(history.CheckpointInterval))
			s.noteWrite(archive.Checkpoint())
		}
		if archive.NeedsPruning(s.limits) {
			s.prune(ctx, archive)
		}
	})
}

func (s *Service) prune(ctx context.Context, archive *history.Archive) {
	thinned, err := archive.Prune(ctx, s.limits)
	if ctx.Err() == nil && s.noteWrite(err) && thinned > 0 {
		text := fmt.Sprintf("the site's history has reached %d MiB, so this node has dropped %d entries of what repeats most", s.limits.Bytes>>20, thinned)
		s.Journal.Record(events.Warning, "history-thinned", "", text)
	}
}

func (s *Service) watchesInProgress() []availability.Watch {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.watches))
}

// advanceWatch notes how far a node's watch has come. The archive must have all of its changes.
func (s *Service) advanceWatch(node string, watch availability.Watch) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.watches[node] = watch
	if node == s.Node {
		close(s.ticked)
		s.ticked = make(chan struct{})
	}
}

// watchOf also returns a channel that is closed when this node's own watch advances.
func (s *Service) watchOf(node string) (_ availability.Watch, ticked <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.watches[node], s.ticked
}

// endWatch stores how far a node's watch has come. If that fails, the time since the last checkpoint may become unknown.
func (s *Service) endWatch(archive *history.Archive, node string) {
	watch, _ := s.watchOf(node)
	if watch.Until > watch.From {
		watch.IsClosed = watch.IsClosed || node == s.Node
		s.noteWrite(archive.Append(history.Entry{Watch: &watch}))
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.watches, node)
}
