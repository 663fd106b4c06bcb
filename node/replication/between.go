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

// reconfiguration is a change to a running guest that neither disk mirrors nor checkpoints
// tolerate. Replicate applies it after closing one protector and before creating the next.
type rebuild struct {
	why  string // shown as the reason for the outdated replica
	do   func(context.Context) error
	done chan error
}

// mirrorStopTimeout limits how long a reconfiguration waits for the mirrors to stop.
const unmirrorBound = 30 * time.Second

// reconfigSlot holds the reconfiguration that has been requested but not yet started.
type wish struct {
	guest *state.Guest
	asked atomic.Pointer[rebuild] // nil if there is none
}

// compareAndSwap replaces the pending request with next if it is old, and reports whether it did.
func (w *wish) exchange(was, another *rebuild) bool {
	if !w.asked.CompareAndSwap(was, another) {
		return false
	}
	w.guest.Change(func(*state.State) {}) // wakes goroutines that wait for a request
	return true
}

// reconfigure has Replicate call do while replication is suspended, and waits for the result. It
// fails if another reconfiguration is pending.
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
	if s.wish.exchange(wish, nil) { // withdrawn before it started
		return why
	}
	select { // already started, and it has its own timeout
	case err := <-wish.done:
		return err
	case <-m.Done():
		return why
	}
}

// reportPendingReconfig shows the replica as outdated, with the pending reconfiguration as the
// reason.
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

// applyPendingReconfig applies the pending reconfiguration, if any. If stopErr is not nil, the
// mirrors could not be stopped and the request fails with that error.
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
