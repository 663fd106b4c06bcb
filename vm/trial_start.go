package vm

import (
	"context"
	"errors"
	"strings"
	"sync"
)

// StartChecker checks whether the installed QEMU can start a guest's virtual hardware, and caches
// successes. It is safe for concurrent use.
type Starts struct {
	place     Place
	installed *Installed

	mu    sync.Mutex
	known map[string]bool // keyed by shape and QEMU identity
}

// NewStartChecker returns a StartChecker with an empty cache.
func NewStarts(place Place, installed *Installed) *Starts {
	return &Starts{place: place, installed: installed, known: map[string]bool{}}
}

// Check starts a paused machine with the guest's hardware, unless the same shape has already
// passed. It returns QEMU's reason for refusing to start, or nil if QEMU started or the check was
// inconclusive.
func (s *Starts) Try(ctx context.Context, spec Spec) error {
	shape := Shape(spec)
	id, err := s.installed.Identity()
	if err != nil {
		return nil
	}
	key := Key(shape) + id
	s.mu.Lock()
	known := s.known[key]
	s.mu.Unlock()
	if known {
		return nil
	}
	err = with(ctx, s.place, shape, Options{Paused: true, Unplugged: true}, func(context.Context, *machine) error { return nil })
	if errors.Is(err, ErrRefused) {
		reason := strings.TrimPrefix(err.Error(), ErrRefused.Error()+": ") // no state was loaded, so drop that prefix
		return errors.New(strings.ReplaceAll(reason, "qemu-system-x86_64: ", ""))
	}
	if err == nil {
		s.mu.Lock()
		s.known[key] = true
		s.mu.Unlock()
	}
	return nil
}
