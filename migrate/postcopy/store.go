package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha/wire"
	"vmctl/vm/wait"
)

// SourceRAMFileStore holds, on the source node, the RAM files of guests in a post-copy migration.
// Each file is identified by the guest's ID and a random token of the migration. Dir must be on the
// file system of guest memory, because the files are hard links. They outlive both QEMU and the
// agent.
type SourceRAMFileStore struct{ Dir string }

const (
	// retention is how long a memory file is kept without requests. It is much longer than the
	// destination keeps trying to reconnect.
	retention = 5 * time.Minute
	// touchInterval is how often the mtime of a file is refreshed while the file is being served.
	touchInterval = 10 * time.Second
	// inUseWindow is how long a RAM file counts as in use after it was last served. It covers the
	// minute for which the destination tries to reconnect after a lost connection.
	inUseWindow = time.Minute + 2*touchInterval
)

var tokenPattern = regexp.MustCompile(`^[0-9a-f]{16,64}$`)

func (s SourceRAMFileStore) path(guest, token, stage string) string {
	return filepath.Join(s.Dir, guest+"."+stage+"-"+token)
}

// Stages of a memory file. They are part of its name.
const (
	stageStaged    = "leaving" // the guest is paused and may still resume here
	stageCommitted = "given"   // the destination owns the guest; this memory never runs here again
)

// Stage adds the memory of a paused guest to the store. The destination may read it, but must not
// run the guest before Commit. Memory from the guest's earlier migrations is removed.
func (s SourceRAMFileStore) Stage(guestID, migrationToken, ramPath string) error {
	if err := s.RemoveGuest(guestID); err != nil {
		return fmt.Errorf("stage the guest's memory for post-copy: %w", err)
	}
	path := s.path(guestID, migrationToken, stageStaged)
	if err := os.Link(ramPath, path); err != nil {
		return fmt.Errorf("stage the guest's memory for post-copy: %w", err)
	}
	return touch(path)
}

// Commit records that the destination now owns the guest.
func (s SourceRAMFileStore) Commit(guestID, migrationToken string) error {
	if err := os.Rename(s.path(guestID, migrationToken, stageStaged), s.path(guestID, migrationToken, stageCommitted)); err != nil {
		return fmt.Errorf("commit the guest's memory for post-copy: %w", err)
	}
	return nil
}

// Remove deletes a guest's memory from the store, at either stage.
func (s SourceRAMFileStore) Remove(guestID, migrationToken string) error {
	var failed error
	for _, stage := range []string{stageStaged, stageCommitted} {
		if err := os.Remove(s.path(guestID, migrationToken, stage)); !errors.Is(err, fs.ErrNotExist) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// RemoveGuest deletes the memory of all of a guest's migrations.
func (s SourceRAMFileStore) RemoveGuest(guestID string) error {
	return s.remove(guestID, 0, stageStaged, stageCommitted)
}

// Open opens a guest's memory. It returns ErrGone if there is none, or if committedOnly is set and
// the memory is not committed.
func (s SourceRAMFileStore) Open(guestID, migrationToken string, committedOnly bool) (*os.File, error) {
	return s.openWith(os.Open, guestID, migrationToken, committedOnly)
}

func (s SourceRAMFileStore) openWith(open func(string) (*os.File, error), guest, token string, committedOnly bool) (*os.File, error) {
	if !tokenPattern.MatchString(token) || filepath.Base(guest) != guest {
		return nil, fmt.Errorf("the memory of guest %q, %q: %w", guest, token, ErrGone)
	}
	stages := []string{stageStaged, stageCommitted} // Commit renames the file from staged to committed, so this order cannot miss it
	if committedOnly {
		stages = stages[1:]
	}
	for _, stage := range stages {
		file, err := open(s.path(guest, token, stage))
		if !errors.Is(err, fs.ErrNotExist) {
			return file, err
		}
	}
	return nil, ErrGone
}

// Serve answers the destination's requests for a guest's RAM file until the connection ends, and
// keeps the file from being pruned meanwhile. onSent receives the size of each response. rateLimit
// returns the bandwidth limit for background transfers in bytes per second, or 0 for none.
func (s SourceRAMFileStore) Serve(ctx context.Context, conn *wire.Conn, memory *os.File, onSent func(bytes int), rateLimit func() int64) error {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			_ = touch(fmt.Sprintf("/proc/self/fd/%d", memory.Fd()))
			wait.Sleep(ctx, touchInterval)
		}
	}()
	defer func() { cancel(); <-done }()
	return serveMemory(ctx, conn, memory, onSent, rateLimit)
}

// HasCommittedMemory reports whether the store has committed memory of a guest.
func (s SourceRAMFileStore) HasCommittedMemory(guestID string) bool {
	files, _ := filepath.Glob(filepath.Join(s.Dir, guestID+"."+stageCommitted+"-*")) // the pattern is valid
	return len(files) > 0
}

// InUse reports whether a destination is fetching memory from the store, is about to, or may be
// waiting for it.
func (s SourceRAMFileStore) InUse() bool {
	return s.stageInUse(stageStaged) || s.stageInUse(stageCommitted)
}

func (s SourceRAMFileStore) stageInUse(stage string) bool {
	files, _ := filepath.Glob(filepath.Join(s.Dir, "*."+stage+"-*")) // the pattern is valid
	for _, path := range files {
		if idle, err := idleTime(path); err == nil && idle < inUseWindow {
			return true
		}
	}
	return false
}

// RemoveUncommitted removes memory that an earlier agent staged but never committed.
func (s SourceRAMFileStore) RemoveUncommitted() error { return s.remove("*", 0, stageStaged) }

// PruneExpired removes memory that has not been requested within the retention period.
func (s SourceRAMFileStore) PruneExpired() error {
	return s.remove("*", retention, stageStaged, stageCommitted)
}

func (s SourceRAMFileStore) remove(guest string, age time.Duration, stages ...string) (failed error) {
	var files []string
	for _, stage := range stages {
		found, _ := filepath.Glob(filepath.Join(s.Dir, guest+"."+stage+"-*")) // the pattern is valid
		files = append(files, found...)
	}
	for _, path := range files {
		idle, err := idleTime(path)
		if err == nil && idle >= age {
			err = os.Remove(path)
		}
		if !errors.Is(err, fs.ErrNotExist) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// touch records the use of a file in its mtime. It stores a reading of the monotonic clock, which all
// agents of one boot share, because a step of the wall clock must not expire a guest's only memory.
func touch(path string) error { return os.Chtimes(path, time.Time{}, monotonicNow()) }

// idleTime returns the time since the last touch. An mtime in the future, such as the wall-clock time
// that release 0.3.0 stores, counts from now on.
func idleTime(path string) (time.Duration, error) {
	info, err := os.Stat(path)
	if err != nil {
		return 0, err
	}
	if idle := monotonicNow().Sub(info.ModTime()); idle >= 0 {
		return idle, nil
	}
	return 0, touch(path)
}

func monotonicNow() time.Time {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // every Linux has this clock
	return time.Unix(now.Unix())
}
