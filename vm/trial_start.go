package vm

import (
	"context"
	"errors"
	"strings"
	"sync"
)

// Starts knows which machines the installed QEMU starts. Safe for concurrent use.
type Starts struct {
	place     Place
	installed *Installed

	mu    sync.Mutex
	known map[string]bool // by shape and QEMU
}

// NewStarts knows nothing yet.
func NewStarts(place Place, installed *Installed) *Starts {
	return &Starts{place: place, installed: installed, known: map[string]bool{}}
}

// Try starts a machine with the guest's devices, which executes nothing, unless one
// like it was started before. The error has QEMU's reason; it is nil if nothing was
// found out.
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
		reason := strings.TrimPrefix(err.Error(), ErrRefused.Error()+": ") // no state was loaded
		return errors.New(strings.ReplaceAll(reason, "qemu-system-x86_64: ", ""))
	}
	if err == nil {
		s.mu.Lock()
		s.known[key] = true
		s.mu.Unlock()
	}
	return nil
}
