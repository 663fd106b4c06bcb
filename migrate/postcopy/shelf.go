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

	"vmctl/snapshot/wire"
)

// Shelf is where a node keeps the memory of guests that run on the other one already. It
// is a directory on the file system of their memory; a file there outlives QEMU, which
// had it mapped, and the agent.
type Shelf struct{ Dir string }

const (
	// shelfLife is how long memory is kept that nobody asks for. Who runs the guest has
	// lost his patience long before.
	shelfLife = 5 * time.Minute
	// stirring is how often memory that is asked for is marked as such.
	stirring = 10 * time.Second
	// wantedFor is how long after that mark a guest may still wait for it: a minute, from
	// when the link is known to be lost.
	wantedFor = time.Minute + 2*stirring
)

var tokenForm = regexp.MustCompile(`^[0-9a-f]{16,64}$`)

func (s Shelf) path(guest, token, stage string) string {
	return filepath.Join(s.Dir, guest+"."+stage+"-"+token)
}

// Stages of a guest's memory here.
const (
	leaving = "leaving" // the guest stands still, and may go on here
	given   = "given"   // it is the other node's, and never runs here again with this memory
)

// Lay puts the memory of a guest that stands still on the shelf. It may be read from
// there, but nobody may run on it before Give. What it had when it left earlier is of no
// use any more, and removed.
func (s Shelf) Lay(guest, token, memory string) error {
	if err := s.remove(guest, 0, leaving, given); err != nil {
		return fmt.Errorf("keep the memory of the guest for the other node: %w", err)
	}
	path := s.path(guest, token, leaving)
	if err := os.Link(memory, path); err != nil {
		return fmt.Errorf("keep the memory of the guest for the other node: %w", err)
	}
	return os.Chtimes(path, time.Time{}, time.Now())
}

// Give says that the guest is the other node's.
func (s Shelf) Give(guest, token string) error {
	if err := os.Rename(s.path(guest, token, leaving), s.path(guest, token, given)); err != nil {
		return fmt.Errorf("leave the memory of the guest to the other node: %w", err)
	}
	return nil
}

// Remove takes a guest's memory off the shelf, at whatever stage it is.
func (s Shelf) Remove(guest, token string) error {
	var failed error
	for _, stage := range []string{leaving, given} {
		if err := os.Remove(s.path(guest, token, stage)); !errors.Is(err, fs.ErrNotExist) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// Open gives the memory of a guest; only: if it was given away. It is ErrGone if there is
// none, or not at that stage.
func (s Shelf) Open(guest, token string, only bool) (*os.File, error) {
	return s.openWith(os.Open, guest, token, only)
}

func (s Shelf) openWith(open func(string) (*os.File, error), guest, token string, only bool) (*os.File, error) {
	if !tokenForm.MatchString(token) || filepath.Base(guest) != guest {
		return nil, fmt.Errorf("the memory of guest %q, %q: %w", guest, token, ErrGone)
	}
	stages := []string{leaving, given} // in their order: Give may come between two looks
	if only {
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

// Serve is Serve for memory of the shelf, which is kept as long as it goes on.
func (s Shelf) Serve(ctx context.Context, conn *wire.Conn, memory *os.File, sent func(bytes int), rate func() int64) error {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			_ = os.Chtimes(fmt.Sprintf("/proc/self/fd/%d", memory.Fd()), time.Time{}, time.Now())
			select {
			case <-time.After(stirring):
			case <-ctx.Done():
			}
		}
	}()
	defer func() { cancel(); <-done }()
	return Serve(ctx, conn, memory, sent, rate)
}

// Has says whether there is memory of a guest that was given away.
func (s Shelf) Has(guest string) bool {
	files, _ := filepath.Glob(filepath.Join(s.Dir, guest+"."+given+"-*")) // the pattern is good
	return len(files) > 0
}

// Wanted says whether somebody is taking memory from here, is about to, or waits for it.
func (s Shelf) Wanted() bool { return s.wanted(leaving) || s.wanted(given) }

func (s Shelf) wanted(stage string) bool {
	files, _ := filepath.Glob(filepath.Join(s.Dir, "*."+stage+"-*")) // the pattern is good
	for _, path := range files {
		if info, err := os.Stat(path); err == nil && time.Since(info.ModTime()) < wantedFor {
			return true
		}
	}
	return false
}

// Tidy removes what an earlier agent was about to give away, and did not.
func (s Shelf) Tidy() error { return s.remove("*", 0, leaving) }

// Prune removes memory that nobody has asked for in a long time.
func (s Shelf) Prune() error { return s.remove("*", shelfLife, leaving, given) }

func (s Shelf) remove(guest string, age time.Duration, stages ...string) (failed error) {
	var files []string
	for _, stage := range stages {
		found, _ := filepath.Glob(filepath.Join(s.Dir, guest+"."+stage+"-*")) // the pattern is good
		files = append(files, found...)
	}
	for _, path := range files {
		info, err := os.Stat(path)
		if err == nil && time.Since(info.ModTime()) >= age {
			err = os.Remove(path)
		}
		if !errors.Is(err, fs.ErrNotExist) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}
