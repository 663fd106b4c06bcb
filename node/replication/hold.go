package replication

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// A guest has no mirrors when QEMU starts, and none while its disks or its protection level change. A replica that is in
// sync stays eligible for failover all the same, because the guest is held meanwhile: its CPUs are stopped. A hold ends in
// one of two ways only: the new link is up with equal disks, or the replica is durably outdated (markOutdated).

const (
	// bootHoldLimit is long enough to compare the activity log's extents after a crash.
	bootHoldLimit = 10 * time.Second
	// changeHoldLimit is how long a running guest is paused at most, apart from the change itself.
	changeHoldLimit = 5 * time.Second
	// prepareTimeout limits the requests to the partner before a hold.
	prepareTimeout = 3 * time.Second
	// minRateSample is how long a resync runs before its remaining time is estimated.
	minRateSample = time.Second
)

// errHoldExpired ends the link of a held guest that cannot wait any longer.
var errHoldExpired = errors.New("the resync takes too long to keep the guest waiting")

// guestHold is the state of a held guest.
type guestHold struct {
	isBoot    bool
	isArrival bool // see arrival.go
	deadline  time.Time
	resume    func() // continues the guest
	unlock    func() // releases the locks of the hold
	ended     chan struct{}
}

// holdSlot has the guest's hold, and ends it exactly once.
type holdSlot struct {
	active atomic.Pointer[guestHold] // nil unless the guest is held
	last   atomic.Pointer[guestHold] // the same, until the next hold
}

// current returns the hold, or nil unless the guest is held.
func (s *holdSlot) current() *guestHold { return s.active.Load() }

// IsHoldingGuest reports whether the guest's CPUs wait for the link to its replica.
func (s *holdSlot) IsHoldingGuest() bool { return s.active.Load() != nil }

// AwaitEndOfHold returns when the guest is not held, QEMU has exited, or ctx is done.
func (s *holdSlot) AwaitEndOfHold(ctx context.Context, m *state.Machine) {
	if h := s.last.Load(); h != nil {
		select {
		case <-h.ended:
		case <-m.Done():
		case <-ctx.Done():
		}
	}
}

func (s *holdSlot) beginHold(h *guestHold) {
	h.ended = make(chan struct{})
	s.last.Store(h)
	s.active.Store(h)
}

// releaseGuest continues a held guest.
func (s *holdSlot) releaseGuest() { s.endHold(true) }

// endHold ends the hold, if there is one. A guest that is not resumed is left to the next agent; see EndInterruptedHold.
func (s *holdSlot) endHold(resumes bool) {
	h := s.active.Swap(nil)
	if h == nil {
		return
	}

	end := func() {
		if resumes {
			h.resume()
		}
		h.unlock()
		close(h.ended)
	}
	if h.isArrival {
		go end() // see awaitArrival
	} else {
		end()
	}
}

// expireHold ends the link of a held guest at the hold's deadline, or as soon as the resync is certain to miss it.
func (s *holdSlot) expireHold(ctx context.Context, mirrorState func() mirror.State, endLink func(error)) {
	for h := s.active.Load(); h != nil && wait.Sleep(ctx, minRetryDelay); h = s.active.Load() {
		end := time.Now()
		if resync := mirrorState(); end.Sub(resync.ResyncStartedAt) > minRateSample {
			end = end.Add(resync.ResyncTimeLeft(end))
		}
		if s.IsHoldingGuest() && end.After(h.deadline) {
			endLink(errHoldExpired)
			return
		}
	}
}
