package guard

import "time"

const (
	maxPause             = 10 * time.Minute
	pauseRecheckInterval = time.Second
)

// pauseTracker tracks the pause in which the agent is taking a checkpoint, if any. It also
// remembers the pauses that the guard aborted by resuming the guest itself. It is a pure state
// machine without a clock or I/O.
type pauseTracker struct {
	open    bool
	aborted bool // the guard aborted the open pause
	id      uint64
	owner   uint64 // serial number of the client connection that began the pause
	timeout int64
	due     int64 // when to abort or recheck the pause; NoLeaseDeadline if none is open

	resuming    bool       // the guard has sent the QMP command `cont` and it may not have completed
	resumeAgain bool       // another `cont` must follow the one in flight
	abortedIDs  [64]uint64 // ring buffer of aborted IDs, indexed by numAborted
	numAborted  uint64
	lastID      uint64 // highest ID so far
}

func newPauseTracker() pauseTracker { return pauseTracker{due: NoLeaseDeadline} }

// begin opens a checkpoint pause. It fails while the guard's QMP `cont` for an earlier pause is in
// flight, because that command could resume the guest in the middle of the new pause.
func (p *pauseTracker) begin(now int64, id uint64, timeout int64, owner uint64) error {
	switch {
	case timeout <= 0 || timeout > int64(maxPause) || id == 0:
		return errMalformed
	case p.open || p.resuming:
		return errPauseBusy
	case id <= p.lastID:
		return errPauseUsed
	}
	p.open, p.aborted, p.id, p.owner = true, false, id, owner
	p.timeout, p.due, p.lastID = timeout, now+timeout, id
	return nil
}

// end closes a checkpoint pause and reports whether the guard had aborted it by resuming the guest.
func (p *pauseTracker) end(id uint64) (aborted bool, err error) {
	if p.open && p.id == id {
		p.open, p.due = false, NoLeaseDeadline
		return p.aborted, nil
	}
	for i := range min(p.numAborted, uint64(len(p.abortedIDs))) {
		if p.abortedIDs[i] == id {
			return true, nil
		}
	}
	return false, errPauseUnknown
}

// expire aborts the checkpoint pause if it has timed out, and reports whether the guard must resume
// the guest now. Until the agent ends the pause, expire keeps returning true at intervals, because
// the agent's QMP `stop` may reach QEMU after the guard's `cont`.
func (p *pauseTracker) expire(now int64) bool {
	if !p.open || now < p.due {
		return false
	}
	p.markAborted()
	p.due = now + max(p.timeout, int64(pauseRecheckInterval))
	return true
}

// drop aborts the checkpoint pause that a now closed client connection began, and reports whether
// there was one.
func (p *pauseTracker) drop(owner uint64) bool {
	if !p.open || p.owner != owner {
		return false
	}
	p.markAborted()
	p.open, p.due = false, NoLeaseDeadline
	return true
}

func (p *pauseTracker) markAborted() {
	if p.aborted {
		return
	}
	p.aborted = true
	p.abortedIDs[p.numAborted%uint64(len(p.abortedIDs))] = p.id
	p.numAborted++
}

// wantResume reports whether the caller should send the QMP command `cont` now. If a `cont` is
// already in flight, wantResume queues a second one, because the guest may have been stopped after
// the first attempt found it running.
func (p *pauseTracker) wantResume() bool {
	if p.resuming {
		p.resumeAgain = true
		return false
	}
	p.resuming = true
	return true
}

// resumeDone records that a `cont` has completed and reports whether another must be sent.
func (p *pauseTracker) resumeDone() bool {
	p.resuming = p.resumeAgain
	p.resumeAgain = false
	return p.resuming
}
