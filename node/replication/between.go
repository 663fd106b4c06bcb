package replication

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"vmctl/node/state"
	"vmctl/vm"
)

// rebuild is a change of a running guest that neither mirrors nor checkpoints bear. The goroutine
// that protects the guest makes it between two protectors.
type rebuild struct {
	why  string // the replica does not count
	do   func(context.Context) error
	done chan error
}

// unmirrorBound is how long a change waits until the mirrors are down.
const unmirrorBound = 30 * time.Second

// wish holds the change that the user has asked for and that is not begun.
type wish struct {
	guest *state.Guest
	asked atomic.Pointer[rebuild] // nil: none
}

// exchange puts another in the place of was, if that is the wish, and says whether it did.
func (w *wish) exchange(was, another *rebuild) bool {
	if !w.asked.CompareAndSwap(was, another) {
		return false
	}
	w.guest.Change(func(*state.State) {}) // who waits for a wish looks again
	return true
}

// between has a change made, and waits for it.
func (s *Side) between(ctx context.Context, m *state.Machine, reason string, do func(context.Context) error) error {
	wish := &rebuild{why: reason, do: do, done: make(chan error, 1)}
	wait, cancel := context.WithTimeout(ctx, unmirrorBound)
	defer cancel()
	if !s.wish.exchange(nil, wish) {
		return errors.New("its hardware is being changed")
	}
	why := errors.New("the guest has stopped")
	select {
	case err := <-wish.done:
		return err
	case <-m.Done():
	case <-wait.Done():
		why = fmt.Errorf("cannot stop its disk mirrors to the peer: %w", wait.Err())
	}
	if s.wish.exchange(wish, nil) { // it is withdrawn
		return why
	}
	select { // it has begun and is bounded
	case err := <-wish.done:
		return err
	case <-m.Done():
		return why
	}
}

// sayAsked tells people why the replica does not count for now.
func (s *Side) sayAsked() {
	wish, spec := s.wish.asked.Load(), s.guest.Spec()
	if wish == nil || spec.Protection.Level == vm.ProtectNone {
		return
	}
	s.guest.Change(func(s *state.State) {
		s.Phase = state.Outdated
		s.Reason = wish.why
	})
}

// doAsked does what the user has asked for, if anything. unmirrored is why the
// mirrors are still there.
func (s *Side) doAsked(ctx context.Context, unmirrored error) {
	wish := s.wish.asked.Load()
	if wish == nil || !s.wish.exchange(wish, nil) {
		return
	}
	err := unmirrored
	if err == nil {
		err = wish.do(ctx)
	}
	wish.done <- err
}
