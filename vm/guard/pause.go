package guard

import "time"

const (
	maxPause     = 10 * time.Minute
	recheckPause = time.Second
)

// pauseTracker tracks the open checkpoint pause, if any, and the IDs of pauses that the guard
// aborted. It is a pure state machine without a clock or I/O.
type pauses struct {
	open  bool
	ended bool // the guard aborted the open pause
	id    uint64
	owner uint64 // serial of the connection that began the pause
	bound int64
	due   int64 // when to abort or recheck the pause; Forever if none is open

	resuming bool       // a `cont` from the guard may be in flight
	again    bool       // another `cont` must follow the one in flight
	past     [64]uint64 // ring buffer of aborted IDs, indexed by numAborted
	count    uint64
	last     uint64 // highest ID so far
}

func newPauses() pauses { return pauses{due: Forever} }

// begin opens a pause. It fails while a `cont` is in flight, because that command could resume the
// guest in the middle of the pause.
func (p *pauses) begin(now int64, id uint64, bound int64, owner uint64) error {
	switch {
	case bound <= 0 || bound > int64(maxPause) || id == 0:
		return errMalformed
	case p.open || p.resuming:
		return errPauseBusy
	case id <= p.last:
		return errPauseUsed
	}
	p.open, p.ended, p.id, p.owner = true, false, id, owner
	p.bound, p.due, p.last = bound, now+bound, id
	return nil
}

// end closes a pause and reports whether the guard had aborted it.
func (p *pauses) end(id uint64) (ended bool, err error) {
	if p.open && p.id == id {
		p.open, p.due = false, Forever
		return p.ended, nil
	}
	for i := range min(p.count, uint64(len(p.past))) {
		if p.past[i] == id {
			return true, nil
		}
	}
	return false, errPauseUnknown
}

// expire aborts the open pause if it has timed out, and reports whether the guest must be resumed
// now. An aborted pause that stays open expires repeatedly, because a late `stop` from its owner
// may arrive after the guard's `cont`.
func (p *pauses) expire(now int64) bool {
	if !p.open || now < p.due {
		return false
	}
	p.mark()
	p.due = now + max(p.bound, int64(recheckPause))
	return true
}

// drop aborts the pause of a closed connection and reports whether that connection had one.
func (p *pauses) drop(owner uint64) bool {
	if !p.open || p.owner != owner {
		return false
	}
	p.mark()
	p.open, p.due = false, Forever
	return true
}

func (p *pauses) mark() {
	if p.ended {
		return
	}
	p.ended = true
	p.past[p.count%uint64(len(p.past))] = p.id
	p.count++
}

// wantResume reports whether the caller should send a `cont` now. If one is in flight, wantResume
// queues another, because the guest may have been stopped after the first checked its run state.
func (p *pauses) wantResume() bool {
	if p.resuming {
		p.again = true
		return false
	}
	p.resuming = true
	return true
}

// resumeDone records that a `cont` has completed and reports whether another must be sent.
func (p *pauses) resumeDone() bool {
	p.resuming = p.again
	p.again = false
	return p.resuming
}
