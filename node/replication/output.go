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

// alarmOutput is raised when output buffering fails: the guest's packets are lost or leave
// unbuffered.
const alarmOutput = "output-not-held"

// bypassTimeout limits how long QEMU may take to bypass the gate when the agent shuts down.
const freeBound = 2 * time.Second

// flushTimeout limits how long QEMU may take to send the packets buffered in a gate that is being
// removed.
const flushBound = time.Second

// minGateLifetime is the time within which a gate closed by QEMU indicates a persistent fault.
const shortGate = time.Second

// gateTimeout limits how long Hold waits for a gate on the guest's NICs. The replica cannot be in
// sync without one.
const gateBound = 10 * time.Second

// OutputBuffer buffers a guest's outgoing packets in a vm.Gate. With protection level ft, packets
// are held whenever a failover could roll the guest back:
//   - from before the first checkpoint that the peer could resume, until the lease core confirms
//     that the replica is outdated and no failover can happen;
//   - with `degraded: hold`, always.
type Output struct {
	side *Side

	mu     sync.Mutex
	gate   *vm.Gate // if nil, QEMU drops the packets of a guest that ever had a gate
	linked bool     // checkpoints are being taken
	open   bool
	marked uint64 // last checkpoint taken with the gate closed; 0 if none
	safe   bool   // the peer has such a checkpoint, which covers all released output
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

// budget returns the latency and slowdown that output buffering may cause.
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
	// The peer cannot fail over to an outdated replica, so a later checkpoint releases the output.
	if o.gate == nil || o.Strict() && !o.side.guest.Now().Attached {
		return
	}
	o.gate.Release(n)
	o.safe = o.safe || n == o.marked
}

// Strict reports whether all output is blocked while the guest is unprotected (`degraded: hold`).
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

// onDisconnected records that the connection to the peer is gone and checkpoints have stopped.
func (o *Output) unlink() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.linked = false
}

// onReplicaOutdated stops buffering output while failover is impossible. With `degraded: hold` it
// blocks all output instead.
func (o *Output) outdated(epoch uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	out := !o.Strict()
	// isOutdatedIn must be checked under the lock: a new connection calls Hold, which takes the
	// lock, before it marks the replica in sync.
	if o.linked || o.open == out || out && !o.side.detachedIn(epoch) {
		return
	}
	o.open, o.marked, o.safe = out, 0, false
	switch {
	case o.gate == nil:
	case out:
		o.gate.Open()
	default: // the user has just switched to `degraded: hold`
		o.gate.Hold()
	}
}

func (o *Output) opened() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.open
}

// attachGate installs a gate on the guest's NICs. It reuses the gate that was installed when the
// guest resumed, if there is one.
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

// detachGate closes the gate. If buffering is no longer wanted, it first releases the buffered
// packets.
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

// run keeps a gate on the guest's NICs whenever output buffering is wanted, until QEMU exits or ctx
// is canceled.
func (o *Output) follow(ctx context.Context, m *state.Machine) {
	defer o.end(ctx, m)
	put := m.Adopted || m.Gate != nil // a previous agent may have installed one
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
			if m.Gate != nil { // the user has just changed the protection level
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

// runGate installs a gate and operates it until QEMU closes it or buffering is no longer wanted.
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
	if !reflect.DeepEqual(nics, m.Spec().NICs) { // the NICs changed while renewGate had no gate to close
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
	if wanted.Err() == nil && time.Since(joined) < shortGate { // a new gate would probably break at once, too
		task.Pause(ctx, firstRetry)
	}
}

// controlGate opens and closes the gate according to the replica's state and the user's settings.
// It returns when buffering is no longer wanted.
func (o *Output) steer(ctx context.Context, epoch uint64) {
	var told int64
	for ctx.Err() == nil {
		now, changed := o.side.guest.Watch()
		if !now.Holds() {
			return
		}
		o.outdated(epoch)
		if dropped := o.Dropped(); dropped > 2*told { // log only when the count has doubled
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

// DroppedBytes returns how many bytes the current gate has dropped because it was full.
func (o *Output) Dropped() (dropped int64) {
	if gate := o.at(); gate != nil {
		_, dropped = gate.Held()
	}
	return dropped
}

// onStop bypasses an open gate, so that the guest can send while no agent is running. That is safe
// because the gate is only open while failover is impossible.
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

// Delay returns the recent buffering delay of the guest's packets. held reports whether output is
// being buffered and the peer has a checkpoint that covers all released output. If held is false,
// the delays are zero.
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
