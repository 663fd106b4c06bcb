package checkpoint

import (
	"context"
	"time"
)

// QEMU's "stop" completes the guest's flushes in flight, and then flushes the disks itself. The two look alike, so both close a
// FlushGate. A second "stop" shows how many flushes are QEMU's own. If the first has caused no more,
// the guest has been promised nothing, and the gate forgets them.

// FlushGate is an output buffer that may hold only the output that follows a flush.
type FlushGate interface {
	// OnDiskWrite is called before a write completes, and BeforeFlush before a flush does.
	OnDiskWrite()
	BeforeFlush()
	// ReadFlushes returns what the gate knows of the flushes so far.
	ReadFlushes() FlushReading
	// ForgetFlushes undoes the effect of the flushes between two readings, unless another has followed.
	ForgetFlushes(from, to FlushReading)
	// HeldFor returns how long output has waited after since, if it still waits or was released last.
	HeldFor(since time.Time) time.Duration
}

// FlushReading is the state of a FlushGate at one instant.
type FlushReading struct {
	Flushes       uint64 // all flushes so far, also those with nothing new
	FlushedWrites uint64 // the writes that precede the last of them
	FollowsRule   bool   // flushes decide what is held
}

// stopRunningGuest stops the CPUs. If only QEMU's own flushes have closed the gate, it notes that for forgetOwnFlushes.
func (p *Protector) stopRunningGuest(ctx context.Context, pause *capturedState) error {
	gate, m := p.config.FlushGate, p.config.Machine
	if gate == nil {
		return m.StopCPUs(ctx)
	}

	before := gate.ReadFlushes()
	if err := m.StopCPUs(ctx); err != nil {
		return err
	}
	between := gate.ReadFlushes()
	hasClosedGate := between.FollowsRule && between.FlushedWrites > before.FlushedWrites
	if !hasClosedGate || !pause.isWellInTime() {
		return nil
	}

	if err := m.StopCPUs(ctx); err != nil {
		return err
	}
	after := gate.ReadFlushes()
	if after.Flushes-between.Flushes == between.Flushes-before.Flushes {
		pause.beforeOwnFlushes = &before
		pause.writesAtStop = after.FlushedWrites
	}
	return nil
}

// forgetOwnFlushes must follow the saving of the devices, which flushes too. In any doubt the output stays held until
// the next checkpoint.
func (p *Protector) forgetOwnFlushes(pause *capturedState) {
	if pause.beforeOwnFlushes == nil {
		return
	}

	gate := p.config.FlushGate
	now := gate.ReadFlushes()
	if now.FlushedWrites > pause.writesAtStop { // the TPM's state was stored in the pause
		return
	}
	if pause.isWellInTime() { // otherwise the guard may have continued the guest
		gate.ForgetFlushes(*pause.beforeOwnFlushes, now)
	}
}
