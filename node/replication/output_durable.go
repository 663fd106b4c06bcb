package replication

import (
	"context"
	"time"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// These methods apply the flushRule to the gate. The rule is kept up to date at every level with checkpoints, so
// that it can take over at any time.

var _ checkpoint.FlushGate = (*OutputBuffer)(nil)

// OnDiskWrite implements checkpoint.FlushGate.
func (o *OutputBuffer) OnDiskWrite() { o.flushes.write() }

// BeforeFlush closes the gate if the flush covers a write that the partner's checkpoint lacks. It implements checkpoint.FlushGate.
func (o *OutputBuffer) BeforeFlush() {
	o.mu.Lock()
	defer o.mu.Unlock()
	suffices := o.flushes.flush()
	if o.gate == nil || !o.followsFlushes {
		return
	}

	if suffices != 0 {
		o.gate.AssignFramesToCheckpoint(suffices)
	}
	o.adjustGate()
}

// ReadFlushes implements checkpoint.FlushGate.
func (o *OutputBuffer) ReadFlushes() checkpoint.FlushReading {
	o.mu.Lock()
	defer o.mu.Unlock()
	reading := o.flushes.read()
	reading.FollowsRule = o.gate != nil && o.followsFlushes
	return reading
}

// ForgetFlushes implements checkpoint.FlushGate.
func (o *OutputBuffer) ForgetFlushes(from, to checkpoint.FlushReading) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.flushes.forget(from, to)
	o.adjustGate()
}

// HeldFor implements checkpoint.FlushGate.
func (o *OutputBuffer) HeldFor(since time.Time) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.gate == nil || !o.followsFlushes {
		return time.Since(since)
	}
	return o.gate.LongestWait(since)
}

// chooseRule decides whether all packets are held, or those that follow a flush. o.mu must be held, so that ReportGate cannot
// allow a fast failover meanwhile.
func (o *OutputBuffer) chooseRule() {
	if o.gate == nil {
		return
	}

	now := o.guest.State()
	followsFlushes := now.IsDurable() && !now.MustBufferAllOutput() && !now.MayFailOverFast()
	if followsFlushes != o.followsFlushes {
		o.followsFlushes = followsFlushes
		o.marked, o.safe = 0, false
		o.gate.ForgetDelays()
	}
	o.adjustGate()
}

// DelayAfterFlush is PacketDelay for resume with durable. isInForce is true if a failover would undo no flush that a
// client can have heard of.
func (o *OutputBuffer) DelayAfterFlush() (median, p99 time.Duration, isInForce bool) {
	o.mu.Lock()
	gate, isDurable := o.gate, o.isDurable
	o.mu.Unlock()
	if !isDurable {
		return 0, 0, false
	}

	median, p99 = gate.DelayPercentiles()
	return median, p99, true
}

// bypassWhileNoFlushCompletes lets a guest whose output is not held send until the next agent runs. Call it when nothing serves
// QEMU's request log any more. The next agent completes no flush while the partner could resume a checkpoint of this one.
func (o *OutputBuffer) bypassWhileNoFlushCompletes(ctx context.Context, m *state.Machine) {
	o.mu.Lock()
	isDue := !o.open && o.passesThrough() // onStop has dealt with an open gate
	o.mu.Unlock()

	now := o.guest.State()
	if isDue && !now.MustBufferAllOutput() {
		o.removeFromPath(ctx, m)
	}
}
