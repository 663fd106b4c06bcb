package replication

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// alarmOutput: the guest cannot send anything, or what it sends is not held.
const alarmOutput = "output-not-held"

// freeBound is how long QEMU may take to let the guest send by itself as the agent ends.
const freeBound = 2 * time.Second

// flushBound is how long QEMU may take for what waits in a gate that is not wanted any more.
const flushBound = time.Second

// shortGate is a gate that QEMU has closed so soon after it was put there that something is
// wrong.
const shortGate = time.Second

// gateBound is how long a guest's replica waits for the gate before its cards, to count.
const gateBound = 10 * time.Second

// Output is what a guest sends. With protection ft it is held while the peer could take the
// guest back to an earlier moment:
//
//   - from before the first checkpoint that the peer may resume, until the lease core says
//     that nobody takes the guest over, because its replica is outdated;
//   - with `degraded: hold` always.
type Output struct {
	side *Side

	mu     sync.Mutex
	gate   *vm.Gate // nil: QEMU drops what the guest sends, if it ever had one
	linked bool     // checkpoints are taken
	open   bool
	marked uint64 // the last checkpoint that was taken behind the closed gate; 0: none
	safe   bool   // the peer has such a one, and so all that has left
}

var _ checkpoint.StrictOutput = (*Output)(nil)

// Hold implements checkpoint.Output.
func (o *Output) Hold(ctx context.Context) (again bool, err error) {
	o.mu.Lock()
	o.linked, o.open = true, false
	if o.gate != nil {
		o.gate.Hold()
	}
	o.mu.Unlock()
	for since := time.Now(); o.holds(); task.Pause(ctx, gateRetry) {
		switch {
		case o.at() != nil:
			return true, nil
		case ctx.Err() != nil:
			return false, context.Cause(ctx)
		case time.Since(since) > gateBound:
			return false, errors.New("what the guest sends cannot be held")
		}
	}
	return false, nil
}

const gateRetry = 20 * time.Millisecond

func (o *Output) holds() bool {
	now := o.side.guest.Now()
	return now.Holds()
}

// budget is what it may cost to hold it.
func (o *Output) budget() checkpoint.Budget {
	if !o.holds() {
		return checkpoint.Budget{}
	}
	p := o.side.guest.Spec().Protection
	return checkpoint.Budget{Latency: p.Latency(), Slowdown: p.MaxSlowdown / 100}
}

// Mark implements checkpoint.Output.
func (o *Output) Mark(n uint64) (held bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.gate == nil {
		return false
	}
	o.gate.Mark(n)
	if !o.open {
		o.marked = n
	}
	return !o.open
}

// Release implements checkpoint.Output.
func (o *Output) Release(n uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	// A replica that does not count is not taken over: a later checkpoint lets it out.
	if o.gate == nil || o.Strict() && !o.side.guest.Now().Attached {
		return
	}
	o.gate.Release(n)
	o.safe = o.safe || n == o.marked
}

// Strict says that nothing is to leave while the guest is unprotected.
func (o *Output) Strict() bool {
	p := o.side.guest.Spec().Protection
	return p.Level == vm.ProtectFT && p.Degraded == vm.DegradedHold
}

// Waits implements checkpoint.Output.
func (o *Output) Waits() <-chan time.Time {
	if gate := o.at(); gate != nil {
		return gate.Waits()
	}
	return nil
}

func (o *Output) at() *vm.Gate {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.gate
}

// unlink says that no more checkpoints are taken, and the link to the peer is gone.
func (o *Output) unlink() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.linked = false
}

// outdated has everything leave at once while nobody can take the guest back, or nothing if
// its user wants that.
func (o *Output) outdated(epoch uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	out := !o.Strict()
	// Asked for with the lock: a link that has the replica count takes that first.
	if o.linked || o.open == out || out && !o.side.detachedIn(epoch) {
		return
	}
	o.open, o.marked, o.safe = out, 0, false
	switch {
	case o.gate == nil:
	case out:
		o.gate.Open()
	default: // its user wants that from now on
		o.gate.Hold()
	}
}

func (o *Output) opened() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.open
}

// join puts a new gate before the guest's cards, unless there is one since it went on.
func (o *Output) join(ctx context.Context, m *state.Machine) (gate *vm.Gate, err error) {
	if gate, m.Gate = m.Gate, nil; gate == nil {
		if gate, err = vm.Hold(ctx, m.Machine); err != nil {
			return nil, err
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.gate = gate; o.open {
		gate.Open()
	}
	return gate, nil
}

// leave takes the gate away again. What waits is let out if it is not to be held any more.
func (o *Output) leave(ctx context.Context, gate *vm.Gate) error {
	o.mu.Lock()
	o.gate, o.marked, o.safe = nil, 0, false
	o.mu.Unlock()
	if !o.holds() {
		ctx, cancel := context.WithTimeout(ctx, flushBound)
		defer cancel()
		gate.Flush(ctx)
	}
	return gate.Close()
}

// follow keeps a gate before the guest's cards while what it sends is to be held.
func (o *Output) follow(ctx context.Context, m *state.Machine) {
	defer o.end(ctx, m)
	put := m.Adopted || m.Gate != nil // by an earlier agent, perhaps
	for ctx.Err() == nil {
		if _, ended := m.Ended(); ended {
			return
		}
		if o.holds() {
			put = true
			o.hold(ctx, m)
			continue
		}
		if put {
			if m.Gate != nil { // its user has just chosen another level
				_ = m.Gate.Close()
				m.Gate = nil
			}
			if err := vm.Free(ctx, m.Machine); err != nil {
				o.side.guest.Log.Warn("cannot let the guest send by itself; trying again", "error", err)
				task.Pause(ctx, time.Second)
				continue
			}
			put = false
			o.side.host.Alarms.Set(alarmOutput, o.side.guest.Name(), false, "")
		}
		_ = o.side.guest.Await(ctx, func(now *state.State) bool { return now.Holds() })
	}
}

// hold puts a gate before the guest's cards, until QEMU closes it or it is not wanted.
func (o *Output) hold(ctx context.Context, m *state.Machine) {
	guest, alarms := o.side.guest, o.side.host.Alarms
	o.outdated(m.Epoch)
	nics := m.Spec().NICs
	gate, err := o.join(ctx, m)
	if err != nil {
		if !m.Dying(ctx, err) && ctx.Err() == nil {
			alarms.Set(alarmOutput, guest.Name(), true, fmt.Sprintf("what %s sends cannot be held, and either leaves unprotected or is lost: %s", guest.Name(), events.OneLine(err.Error())))
		}
		task.Pause(ctx, firstRetry)
		return
	}
	alarms.Set(alarmOutput, guest.Name(), false, "")
	if !reflect.DeepEqual(nics, m.Spec().NICs) { // they changed while renew had no gate to close
		_ = gate.Close()
	}
	joined := time.Now()
	wanted, cancel := context.WithCancel(ctx)
	defer task.Start(wanted, func(ctx context.Context) {
		o.steer(ctx, m.Epoch)
		cancel()
	})()
	defer cancel()
	select {
	case <-wanted.Done():
	case <-m.Done():
	case <-gate.Broken():
	}
	if err := o.leave(ctx, gate); err != nil {
		guest.Log.Warn("cannot close the way of the guest's output", "error", err)
	}
	if wanted.Err() == nil && time.Since(joined) < shortGate { // it would be lost again at once
		task.Pause(ctx, firstRetry)
	}
}

// steer opens and closes the gate as the lease core and the user decide, until no gate is wanted.
func (o *Output) steer(ctx context.Context, epoch uint64) {
	var told int64
	for ctx.Err() == nil {
		now, changed := o.side.guest.Watch()
		if !now.Holds() {
			return
		}
		o.outdated(epoch)
		if dropped := o.Dropped(); dropped > 2*told { // few lines, however long it lasts
			told = dropped
			o.side.guest.Log.Warn("the guest sends more than can be held; packets are dropped", "bytes", dropped)
		}
		select {
		case <-changed:
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
}

// Dropped is how many bytes have found the present gate full.
func (o *Output) Dropped() (dropped int64) {
	if gate := o.at(); gate != nil {
		_, dropped = gate.Held()
	}
	return dropped
}

// end leaves the guest a way out until the next agent comes, if nobody can take it back.
func (o *Output) end(ctx context.Context, m *state.Machine) {
	guest := o.side.guest
	o.side.host.Alarms.Set(alarmOutput, guest.Name(), false, "")
	if _, ended := m.Ended(); ended || !o.opened() || !o.holds() {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), freeBound)
	defer cancel()
	if err := vm.Free(ctx, m.Machine); err != nil {
		guest.Log.Info("what the guest sends is dropped until an agent runs again", "reason", err)
	}
}

// Delay is how long what the guest sends was held lately; held: it is at present, and the peer
// has all that left before.
func (o *Output) Delay() (median, p99 time.Duration, held bool) {
	o.mu.Lock()
	gate, safe := o.gate, o.safe
	o.mu.Unlock()
	if safe {
		median, p99 = gate.Delay()
		return median, p99, true
	}
	return 0, 0, false
}
