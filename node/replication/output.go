package replication

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// alarmOutput is raised when output buffering fails: the guest's packets are lost or leave
// unbuffered.
const alarmOutput = "output-not-held"

// bypassTimeout limits how long QEMU may take to stop routing packets through the output buffer
// when the agent shuts down.
const bypassTimeout = 2 * time.Second

// flushTimeout limits how long QEMU may take to send the remaining buffered packets when output
// buffering is turned off.
const flushTimeout = time.Second

// minGateLifetime is how long a new packet buffer (gate) must last. If QEMU closes it sooner, the
// fault is probably persistent, and the next attempt is delayed.
const minGateLifetime = time.Second

// gateTimeout limits how long StartBuffering waits for the packet buffer (gate) to be installed on
// the guest's NICs. The replica cannot be in sync without that buffer.
const gateTimeout = 10 * time.Second

// OutputBuffer decides when a guest's outgoing packets are held back. The packets wait in a
// vm.OutputBuffer, called the gate. An open gate passes packets through, and a closed gate holds
// them until the partner has their checkpoint.
//
// With protection level ft, the gate is closed whenever a failover could roll the guest back:
//   - from before the first checkpoint that the partner could resume, until the lease core confirms
//     that the replica is outdated, or the partner has dropped its checkpoint;
//   - with `degraded: hold`, always.
//
// After a change to another level, it stays closed until no fast failover can succeed any more. If that level
// is restart, it also stays closed until the partner would boot the guest; see awaitsFallBackToBoot.
//
// With resume and durable, it is closed in the same periods, but only while the flushRule says so.
type OutputBuffer struct {
	guest *state.Guest
	host  *Service

	mu                  sync.Mutex
	gate                *vm.OutputBuffer // the packet buffer, or nil; after a buffer has closed, QEMU drops packets until the next is installed
	connected           bool             // checkpoints are being taken
	open                bool             // no failover can roll the guest back
	marked              uint64           // sequence of the last checkpoint taken while all packets were held; 0 if none
	assigned, committed uint64           // sequences of the last checkpoint taken, and of the last that the partner has committed
	safe                bool             // the partner has committed a checkpoint taken while packets were held, so a failover undoes no sent packet

	flushes        *flushRule
	followsFlushes bool   // flushes decide which packets are held
	guarded        uint64 // like marked, but also if only the packets after flushes were held
	isDurable      bool   // like safe for guarded: a failover undoes no flush that a sent packet has followed
}

var _ checkpoint.FailClosedOutputBuffer = (*OutputBuffer)(nil)

// StartBuffering starts holding the guest's packets and waits until the packet buffer is installed,
// if the protection level needs one. It implements checkpoint.OutputBuffer.
func (o *OutputBuffer) StartBuffering(ctx context.Context) (needsCheckpoint bool, err error) {
	o.mu.Lock()
	o.connected, o.open = true, false
	if o.gate != nil {
		o.gate.ForgetDelays()
	}
	o.adjustGate()
	o.mu.Unlock()
	for since := time.Now(); o.isWanted(); wait.Sleep(ctx, gatePollInterval) {
		switch {
		case o.currentGate() != nil:
			return true, nil
		case ctx.Err() != nil:
			return false, context.Cause(ctx)
		case time.Since(since) > gateTimeout:
			return false, errors.New("cannot buffer the guest's network output")
		}
	}
	return false, nil
}

const gatePollInterval = 20 * time.Millisecond

func (o *OutputBuffer) isWanted() bool {
	now := o.guest.State()
	return now.MustBufferOutput()
}

// budget returns the latency and slowdown that output buffering may cause.
func (o *OutputBuffer) budget() checkpoint.OutputBufferingBudget {
	if !o.isWanted() {
		return checkpoint.OutputBufferingBudget{}
	}
	p := o.guest.Spec().Protection
	o.mu.Lock()
	defer o.mu.Unlock()
	return checkpoint.OutputBufferingBudget{
		Latency: p.OutputLatencyTarget(), Slowdown: p.MaxSlowdown / 100,
		OnlyAfterFlush: o.followsFlushes && o.isDurable, // the checkpoint that makes the guest durable must not wait for a long interval
	}
}

// AssignToCheckpoint assigns the packets buffered so far to a checkpoint, and reports whether all later
// packets are held. It implements checkpoint.OutputBuffer.
func (o *OutputBuffer) AssignToCheckpoint(sequence uint64) (buffering bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.assigned = sequence
	o.flushes.capture(sequence)
	if o.gate == nil {
		return false
	}

	o.gate.AssignFramesToCheckpoint(sequence)
	if o.open {
		return false
	}
	o.guarded = sequence
	if o.followsFlushes {
		return false
	}
	o.marked = sequence
	return true
}

// ReleaseCheckpoint sends the packets of a checkpoint that the partner has committed. It implements
// checkpoint.OutputBuffer.
func (o *OutputBuffer) ReleaseCheckpoint(sequence uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.committed = sequence
	o.flushes.commit(sequence)
	// With `degraded: hold`, keep the packets while the replica is outdated, because the partner could
	// not fail over to this checkpoint. A later checkpoint releases them.
	if o.gate == nil || o.BlocksWhenUnprotected() && !o.guest.State().IsReplicaInSyncConfirmed() {
		return
	}
	o.gate.ReleaseFramesUpTo(sequence)
	o.adjustGate()
	o.isDurable = o.isDurable || sequence == o.guarded
	if !o.safe && sequence == o.marked {
		o.safe = true
		o.guest.WakeWaiters() // see ReportGate
	}
}

// BlocksWhenUnprotected reports whether all output is blocked while the guest is unprotected
// (`degraded: hold`).
func (o *OutputBuffer) BlocksWhenUnprotected() bool {
	p := o.guest.Spec().Protection
	return p.Level == specs.ProtectFT && p.Degraded == specs.DegradedBlockOutput
}

// WaitingSince returns a channel that receives the time at which packets started to wait for a
// checkpoint. It implements checkpoint.OutputBuffer.
func (o *OutputBuffer) WaitingSince() <-chan time.Time {
	if gate := o.currentGate(); gate != nil {
		return gate.FirstFrameBuffered()
	}
	return nil
}

func (o *OutputBuffer) currentGate() *vm.OutputBuffer {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.gate
}

// onDisconnected records that the connection to the partner is gone and checkpoints have stopped.
func (o *OutputBuffer) onDisconnected() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.connected = false
}

// onReplicaOutdated stops buffering output while failover is impossible. With `degraded: hold` it
// blocks all output instead.
func (o *OutputBuffer) onReplicaOutdated(epoch uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	wantOpen := !o.BlocksWhenUnprotected()
	// Check isOutdatedIn under o.mu, so that the replica cannot get back in sync before the packets
	// are let through. A new connection calls StartBuffering, which takes o.mu, before it marks the
	// replica in sync.
	if o.connected || o.open == wantOpen || wantOpen && !isOutdatedIn(o.guest, epoch) {
		return
	}
	o.setOpen(wantOpen)
}

// ruleOutFastFailover waits until the partner cannot take the guest over while this node has a lease. No checkpoint may be
// in progress.
func (o *OutputBuffer) ruleOutFastFailover(ctx context.Context, epoch uint64) error {
	guest := o.guest
	o.mu.Lock()
	o.forgetCheckpoints()
	guest.ReportOutputGate(o.host.Runner.Core, epoch, false, true)
	o.mu.Unlock()
	return guest.Await(ctx, func(now *state.State) bool { return !now.MayFailOverFast() })
}

// onCheckpointDropped is like onReplicaOutdated, for a replica from which a failover can only boot the guest.
func (o *OutputBuffer) onCheckpointDropped() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.connected = false
	o.setOpen(!o.BlocksWhenUnprotected())
}

// setOpen opens or closes the gate. o.mu must be held.
func (o *OutputBuffer) setOpen(wantOpen bool) {
	o.open = wantOpen
	o.forgetCheckpoints()
	o.adjustGate()
	o.guest.WakeWaiters() // see awaitsFallBackToBoot
}

// forgetCheckpoints ends the promises that rest on the checkpoints so far. o.mu must be held.
func (o *OutputBuffer) forgetCheckpoints() {
	o.marked, o.safe = 0, false
	o.guarded, o.isDurable = 0, false
}

// adjustGate makes the gate hold packets or pass them through. o.mu must be held.
func (o *OutputBuffer) adjustGate() {
	switch {
	case o.gate == nil:
	case o.passesThrough():
		o.gate.PassThrough()
	default:
		o.gate.ResumeBuffering()
	}
}

// passesThrough reports whether packets may leave at once. o.mu must be held.
func (o *OutputBuffer) passesThrough() bool {
	return o.open || (o.followsFlushes && !o.flushes.holdsOutput())
}

func (o *OutputBuffer) isOpen() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.open
}

// attachGate installs the packet buffer (gate) on the guest's NICs. It reuses the buffer that was
// installed when the guest resumed, if there is one.
func (o *OutputBuffer) attachGate(ctx context.Context, m *state.Machine, withBypass bool) (gate *vm.OutputBuffer, err error) {
	start := vm.StartOutputBuffering
	if withBypass {
		start = vm.StartOutputBufferingWithBypass
	}
	if gate, m.StartupOutputBuffer = m.StartupOutputBuffer, nil; gate == nil {
		if gate, err = start(ctx, m.Machine); err != nil {
			return nil, err
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.gate = gate
	o.chooseRule()
	return gate, nil
}

// detachGate removes the packet buffer (gate). If output buffering has been turned off, it first
// sends the buffered packets.
func (o *OutputBuffer) detachGate(ctx context.Context, gate *vm.OutputBuffer) error {
	o.mu.Lock()
	gate.ResumeBuffering() // no flush can close it any more, and Close takes its time for each NIC
	o.gate = nil
	o.forgetCheckpoints()
	o.mu.Unlock()
	if now := o.guest.State(); !o.mustKeepGate(&now) {
		ctx, cancel := context.WithTimeout(ctx, flushTimeout)
		defer cancel()
		gate.Flush(ctx)
	}
	return gate.Close()
}

// mustKeepGate reports whether a gate that is installed must stay.
func (o *OutputBuffer) mustKeepGate(now *state.State) bool {
	return needsGate(now) || o.awaitsFallBackToBoot(now)
}

// awaitsFallBackToBoot reports whether the partner of a guest with restart might still resume a checkpoint of its former level.
// That level and restart both promise to keep the commits whose replies wait in the gate.
func (o *OutputBuffer) awaitsFallBackToBoot(now *state.State) bool {
	return now.Record().OwnProtection().Level == specs.ProtectRestart && !o.isOpen()
}

// run keeps a packet buffer (gate) on the guest's NICs whenever the guest needs output buffering,
// until QEMU exits or ctx is canceled.
func (o *OutputBuffer) run(ctx context.Context, m *state.Machine) {
	defer o.onStop(ctx, m)
	installed := m.StartedByPreviousAgent || m.StartupOutputBuffer != nil // a previous agent may have installed a packet buffer
	for ctx.Err() == nil {
		if _, ended := m.Exited(); ended {
			return
		}
		if o.isWanted() {
			installed = true
			o.runGate(ctx, m)
			continue
		}
		now, changed := o.guest.Watch() // not Await, whose condition must not take o.mu
		if now.MustBufferOutput() {
			continue
		}
		if o.mustKeepGate(&now) { // QEMU's filter, if there is one, must stay
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}
		if installed {
			if m.StartupOutputBuffer != nil { // the user has just changed the protection level
				_ = m.StartupOutputBuffer.Close()
				m.StartupOutputBuffer = nil
			}
			if err := vm.StopOutputBuffering(ctx, m.Machine); err != nil {
				o.guest.Log.Warn("cannot turn off output buffering; retrying", "error", err)
				wait.Sleep(ctx, time.Second)
				continue
			}
			installed = false
			o.host.Alarms.RaiseOrClear(alarmOutput, o.guest.Name(), false, "")
		}
		_ = o.guest.Await(ctx, func(now *state.State) bool { return now.MustBufferOutput() })
	}
}

// runGate installs a packet buffer (gate) and operates it until QEMU closes it or output buffering
// is turned off.
func (o *OutputBuffer) runGate(ctx context.Context, m *state.Machine) {
	guest, alarms := o.guest, o.host.Alarms
	o.onReplicaOutdated(m.Epoch)
	nics := m.Spec().NICs
	now := guest.State()
	withBypass := now.IsDurable() && m.StartupOutputBuffer == nil
	gate, err := o.attachGate(ctx, m, withBypass)
	if err != nil {
		if !m.IsCausedByQEMUExit(ctx, err) && ctx.Err() == nil {
			text := fmt.Sprintf("the network output of %s cannot be buffered, and either leaves unprotected or is lost: %s",
				guest.Name(), events.JoinLines(err.Error()))
			alarms.RaiseOrClear(alarmOutput, guest.Name(), true, text)
		}
		wait.Sleep(ctx, minRetryDelay)
		return
	}
	alarms.RaiseOrClear(alarmOutput, guest.Name(), false, "")
	if !reflect.DeepEqual(nics, m.Spec().NICs) { // a hotplug changed the NICs while the buffer was being installed
		_ = gate.Close()
	}
	attachedAt := time.Now()
	gateCtx, cancel := context.WithCancel(ctx)
	defer task.Start(gateCtx, func(ctx context.Context) {
		o.controlGate(ctx, m.Epoch, withBypass)
		cancel()
	})()
	defer cancel()
	select {
	case <-gateCtx.Done():
	case <-m.Done():
	case <-gate.Disconnected():
	}
	if err := o.detachGate(ctx, gate); err != nil {
		guest.Log.Warn("cannot close the guest's output buffer", "error", err)
	}
	if gateCtx.Err() == nil && time.Since(attachedAt) < minGateLifetime { // a new packet buffer would probably break at once, too
		wait.Sleep(ctx, minRetryDelay)
	}
}

// controlGate switches between holding packets and passing them through, according to the replica's
// state and the user's settings. It returns when output buffering is turned off, and may end, or needs
// the other kind of gate.
func (o *OutputBuffer) controlGate(ctx context.Context, epoch uint64, hasBypass bool) {
	var logged int64
	for ctx.Err() == nil {
		now, changed := o.guest.Watch()
		if !o.mustKeepGate(&now) || (now.MustBufferOutput() && now.IsDurable() != hasBypass) {
			return
		}
		o.mu.Lock()
		o.chooseRule()
		o.mu.Unlock()
		o.onReplicaOutdated(epoch)
		if dropped := o.DroppedBytes(); dropped > 2*logged { // log only when the count has doubled
			logged = dropped
			o.guest.Log.Warn("the guest's output buffer is full; packets are dropped", "bytes", dropped)
		}
		select {
		case <-changed:
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
}

// DroppedBytes returns how many bytes the current packet buffer has dropped because it was full.
func (o *OutputBuffer) DroppedBytes() (dropped int64) {
	if gate := o.currentGate(); gate != nil {
		_, dropped = gate.Stats()
	}
	return dropped
}

// onStop runs when the agent stops handling the guest's packets. If the packet buffer is only
// passing packets through, onStop removes it from the network path, so that the guest can send
// while no agent is running. That is safe because packets pass through only while no failover can
// roll the guest back.
func (o *OutputBuffer) onStop(ctx context.Context, m *state.Machine) {
	guest := o.guest
	o.host.Alarms.RaiseOrClear(alarmOutput, guest.Name(), false, "")
	if o.isOpen() {
		o.removeFromPath(ctx, m)
	}
}

// removeFromPath lets the guest send without an agent.
func (o *OutputBuffer) removeFromPath(ctx context.Context, m *state.Machine) {
	if _, ended := m.Exited(); ended || !o.isWanted() {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), bypassTimeout)
	defer cancel()
	if err := vm.StopOutputBuffering(ctx, m.Machine); err != nil {
		o.guest.Log.Info("the guest's network output is dropped until an agent runs again", "reason", err)
	}
}

// PacketDelay returns how long the guest's packets have recently waited in the output buffer.
// buffering is true if output buffering is in effect, so that a failover would undo no packet that
// clients have seen. Otherwise the delays are zero.
func (o *OutputBuffer) PacketDelay() (median, p99 time.Duration, buffering bool) {
	o.mu.Lock()
	gate, safe := o.gate, o.safe
	o.mu.Unlock()
	if safe {
		median, p99 = gate.DelayPercentiles()
		return median, p99, true
	}
	return 0, 0, false
}

// FramesToReplay returns the packets that wait for a checkpoint and travel with it. It implements
// checkpoint.OutputBuffer.
func (o *OutputBuffer) FramesToReplay(sequence uint64) []byte {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.gate == nil || o.flushes.hasLaterOutput(sequence) {
		return nil
	}
	return o.gate.FramesToReplay(sequence)
}

// renewGate replaces the buffer for the guest's outgoing packets (the gate) after a hotplug. It
// closes the old buffer and waits until that is detached. OutputBuffer.run then creates a new one
// for the guest's current NICs.
func (o *OutputBuffer) renewGate(ctx context.Context) {
	gate := o.currentGate()
	if gate == nil {
		return
	}
	for _ = gate.Close(); o.currentGate() == gate && ctx.Err() == nil; {
		wait.Sleep(ctx, gatePollInterval)
	}
}
