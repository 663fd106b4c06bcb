package replication

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/run/runtest"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
	"vmctl/vm/wait/waittest"
)

// confirmingCore is a fake lease core that immediately confirms each change of the replica's state.
type confirmingCore struct{ guest *state.Guest }

func (d confirmingCore) Submit(event ha.Event) {
	if update, ok := event.(ha.ReplicaState); ok {
		go d.guest.ConfirmReplicaState(update.Epoch, update.Request, update.InSync)
	}
}

// resyncingPeer is a reachable fake peer. It calls begun when a resync is about to start, then
// fails.
type resyncingPeer struct {
	statetest.FakePeers
	begun func()
}

func (c *resyncingPeer) SyncWith(context.Context, string) error {
	c.begun()
	return errors.New("cut off")
}

// TestOutputUnbufferedDuringResync checks that output is not buffered during a resync, which may
// take hours, unless `degraded: hold` is set. No failover can roll the guest back while the replica
// is outdated.
func TestOutputUnbufferedDuringResync(t *testing.T) {
	for degraded, want := range map[string]bool{specs.DegradedSendOutput: true, specs.DegradedBlockOutput: false} {
		t.Run(degraded, func(t *testing.T) {
			s := newTestPrimary(t)
			s.host.Runner.Core = confirmingCore{s.guest}
			protector, err := checkpoint.NewProtector(checkpoint.ProtectorConfig{Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = protector.Close() })
			s.protectorKeeper.disks = []records.DiskSize{{Name: "disk0"}} // with neither disks nor checkpoints, there is no resync
			statetest.SetState(s.guest, func(now *statetest.StateFields) {
				now.Protector, now.Record.Spec.Protection = protector, specs.Protection{Level: specs.ProtectFT, Degraded: degraded}
			})
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			var opened, reached bool
			s.host.Peers = &resyncingPeer{begun: func() { opened, reached = s.Output.isOpen(), true; cancel() }}
			s.runProtected(ctx, &state.Machine{Epoch: 1})
			if !reached || opened != want {
				t.Errorf("gate open: %t, want %t; peer reached: %t", opened, want, reached)
			}
			statetest.SetState(s.guest, func(now *statetest.StateFields) { now.Record.Spec.Protection.Degraded = specs.DegradedBlockOutput })
			if s.Output.onReplicaOutdated(1); s.Output.isOpen() {
				t.Error("the gate is open despite degraded=hold")
			}
		})
	}
}

// TestStaleOutdatedStateDoesNotOpenGate checks that onReplicaOutdated does not let packets pass
// unbuffered when it races with a replica that becomes in sync.
func TestStaleOutdatedStateDoesNotOpenGate(t *testing.T) {
	s := newTestPrimary(t)
	for range 20_000 {
		statetest.SetStateWithoutWaking(s.guest, func(now *statetest.StateFields) { now.Detached, now.Epoch = true, 1 })
		done := make(chan struct{})
		go func() { defer close(done); s.Output.onReplicaOutdated(1) }()
		if _, err := s.Output.StartBuffering(t.Context()); err != nil {
			t.Fatal(err)
		}
		statetest.SetStateWithoutWaking(s.guest, func(now *statetest.StateFields) { now.Detached = false })
		s.Output.onDisconnected() // the link is lost while the replica is in sync
		if <-done; s.Output.isOpen() {
			t.Fatal("the gate is open, want output buffered")
		}
	}
}

// idleGuard is a stub guard that never records QEMU's exit.
type idleGuard struct {
	vm.Guard
	dead chan struct{}
}

func (g idleGuard) QEMUExited() <-chan struct{} { return g.dead }

func (idleGuard) QEMUPID() int { return 1 }

func (idleGuard) LaunchConfig() (l guard.LaunchConfig) { return l }

func (idleGuard) Done() <-chan struct{} { return nil }

func (idleGuard) Close() error { return nil }

func (idleGuard) Status(context.Context) (guard.Status, error) {
	return guard.Status{Deadline: guard.NoLeaseDeadline}, nil
}

// gatedGuest is a guest with protection level ft and one NIC, together with a fake of QEMU's side
// of the packet buffer.
type gatedGuest struct {
	*testPrimary
	t       *testing.T
	server  *qmptest.FakeMachine
	dead    chan struct{} // close to signal QEMU's death
	machine *state.Machine
	out, in net.Listener
}

func newGatedGuest(t *testing.T) *gatedGuest {
	t.Helper()
	g := &gatedGuest{testPrimary: newTestPrimary(t), t: t, dead: make(chan struct{})}
	server := qmptest.StartFakeMachine(t, qmp.StateRunning)
	g.server = server
	server.SetReply("qom-list", []any{})
	server.SetReply("chardev-add", nil)
	server.SetReply("object-add", nil)
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Record.Spec.NICs = []specs.NIC{{Type: specs.NICUser}} })
	g.setProtection(specs.ProtectFT, specs.DegradedSendOutput)
	platform := vm.NewPlatform("", nil, slog.New(slog.DiscardHandler))
	platform.DialMonitor = func(ctx context.Context, _ string) (vm.Monitor, error) {
		return qmp.Dial(ctx, server.SocketPath(), nil)
	}
	layout := g.guest.Layout
	layout.Runtime = runtest.ShortTempDir(t)("")
	out, in := layout.OutputBufferSockets(0)
	g.out, g.in = g.listen(out), g.listen(in)
	g.machine = &state.Machine{Machine: vm.NewMachine(platform, g.guest.Spec(), layout, idleGuard{dead: g.dead}), Epoch: 1}
	g.must(g.machine.ReconnectToRunningQEMU(t.Context()))
	t.Cleanup(g.machine.Close)
	return g
}

func (g *gatedGuest) must(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g *gatedGuest) listen(path string) net.Listener {
	socket, err := net.Listen("unix", path)
	g.must(err)
	g.t.Cleanup(func() { _ = socket.Close() })
	return socket
}

func (g *gatedGuest) setProtection(level, degraded string) {
	statetest.SetState(g.guest, func(s *statetest.StateFields) {
		s.Record.Spec.Protection = specs.Protection{Level: level, Degraded: degraded}
	})
}

func (g *gatedGuest) start() {
	g.t.Cleanup(task.Start(g.t.Context(), func(ctx context.Context) { g.Output.run(ctx, g.machine) }))
}

func (g *gatedGuest) waitUntil(what string, cond func() bool) {
	g.t.Helper()
	waittest.Poller{Interval: time.Millisecond, Timeout: 10 * time.Second}.Until(g.t, what, cond)
}

// TestOutputAlarmClears checks that the output alarm clears when buffering is no longer wanted.
func TestOutputAlarmClears(t *testing.T) {
	g := newGatedGuest(t)
	g.must(g.in.Close())
	g.start()
	g.waitUntil("the alarm stands", func() bool { return len(g.host.Alarms.List()) == 1 })
	if alarm := fmt.Sprint(g.host.Alarms.List()); !strings.Contains(alarm, "leaves unprotected") {
		t.Errorf("QEMU has no filter, and the alarm is %s", alarm)
	}
	g.setProtection(specs.ProtectResume, "")
	g.waitUntil("the alarm ends", func() bool { return len(g.host.Alarms.List()) == 0 })
}

// startAndAwaitGate runs the OutputBuffer and waits until it has installed its packet buffer.
func (g *gatedGuest) startAndAwaitGate() {
	g.t.Helper()
	g.start()
	g.waitUntil("there is a gate", func() bool { return g.Output.currentGate() != nil })
}

// TestHeldOnlyOncePeerCoversOutput checks that output is reported as buffered only when the peer
// has a checkpoint that covers all released output, and never while packets pass through.
func TestHeldOnlyOncePeerCoversOutput(t *testing.T) {
	g := newGatedGuest(t)
	check := func(when string, want bool) {
		t.Helper()
		if _, _, held := g.Output.PacketDelay(); held != want {
			t.Errorf("%s: output buffered is %t", when, held)
		}
	}
	if g.Output.AssignToCheckpoint(1) {
		t.Error("a checkpoint taken without a gate is marked as buffered")
	}
	g.startAndAwaitGate()
	g.Output.ReleaseCheckpoint(1)
	check("the peer's checkpoint is older than the gate", false)
	if !g.Output.AssignToCheckpoint(2) {
		t.Error("a checkpoint taken with the gate is not marked as buffered")
	}
	check("a newer one is on its way", false)
	g.Output.ReleaseCheckpoint(2)
	check("the peer has it", true)
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Detached = true })
	g.Output.onReplicaOutdated(1)
	check("the peer is gone", false)
	g.Output.AssignToCheckpoint(3)
	g.Output.ReleaseCheckpoint(3)
	_, err := g.Output.StartBuffering(t.Context())
	g.must(err)
	check("the peer's checkpoint was taken with the gate open", false)
	g.Output.AssignToCheckpoint(4)
	g.Output.ReleaseCheckpoint(4)
	check("the peer has the next", true)
}

// TestDegradedModeAppliesImmediately checks that a change of the degraded setting does not wait for
// the resync to end.
func TestDegradedModeAppliesImmediately(t *testing.T) {
	g := newGatedGuest(t)
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Detached = true })
	g.startAndAwaitGate()
	g.setProtection(specs.ProtectFT, specs.DegradedBlockOutput)
	g.waitUntil("nothing leaves", func() bool { return !g.Output.isOpen() })
	g.setProtection(specs.ProtectFT, specs.DegradedSendOutput)
	g.waitUntil("all leaves", g.Output.isOpen)
}

// TestOverheadTestIgnoresDegradedHold checks that `degraded: hold` does not block a guest with
// protection level resume while the overhead of ft is being measured.
func TestOverheadTestIgnoresDegradedHold(t *testing.T) {
	g := newGatedGuest(t)
	g.setProtection(specs.ProtectResume, specs.DegradedBlockOutput)
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.MeasuringFT, s.Detached = true, true })
	if g.startAndAwaitGate(); !g.Output.isOpen() {
		t.Error("output is blocked without a peer during the overhead test")
	}
}

// TestDegradedHoldClosesOpenGate checks that `degraded: hold` holds packets from the start, even if
// output was unbuffered at the previous protection level.
func TestDegradedHoldClosesOpenGate(t *testing.T) {
	g := newGatedGuest(t)
	g.setProtection(specs.ProtectRestart, "")
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Detached = true })
	g.Output.onReplicaOutdated(1)
	statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Detached = false })
	g.setProtection(specs.ProtectFT, specs.DegradedBlockOutput)
	if g.startAndAwaitGate(); g.Output.isOpen() {
		t.Error("the gate is open, want output blocked")
	}
}

// TestBufferedPacketsFlushedOnGateRemoval checks that buffered packets are not lost when ft or an
// overhead measurement ends.
func TestBufferedPacketsFlushedOnGateRemoval(t *testing.T) {
	g := newGatedGuest(t)
	g.startAndAwaitGate()
	out, err := g.out.Accept()
	g.must(err)
	defer out.Close()
	in, err := g.in.Accept()
	g.must(err)
	defer in.Close()
	const frame = "\x00\x00\x00\x06\x00\x00\x00\x00answer"
	_, err = io.WriteString(out, frame)
	g.must(err)
	g.setProtection(specs.ProtectResume, "")
	g.must(in.SetReadDeadline(time.Now().Add(10 * time.Second)))
	if left, err := io.ReadAll(in); err != nil || string(left) != frame {
		t.Errorf("%q leaves, %v", left, err)
	}
}

// TestDegradedHoldBlocksUntilInSync checks that with `degraded: hold` a checkpoint releases no
// output unless the peer could fail over to it.
func TestDegradedHoldBlocksUntilInSync(t *testing.T) {
	g := newGatedGuest(t)
	g.setProtection(specs.ProtectFT, specs.DegradedBlockOutput)
	g.startAndAwaitGate()
	out, err := g.out.Accept()
	g.must(err)
	defer out.Close()
	_, err = io.WriteString(out, "\x00\x00\x00\x06\x00\x00\x00\x00answer")
	g.must(err)
	for n, inSync := range []bool{false, true} {
		statetest.SetState(g.guest, func(s *statetest.StateFields) { s.Attached = inSync })
		g.Output.AssignToCheckpoint(uint64(n + 1))
		g.Output.ReleaseCheckpoint(uint64(n + 1))
		if waited, _ := g.Output.currentGate().DelayPercentiles(); (waited > 0) != inSync {
			t.Errorf("replica in sync: %t, frame released: %t", inSync, waited > 0)
		}
	}
}

// TestNoOutputAlarmOnQEMUExit checks that no alarm is raised when an exiting QEMU closes the packet
// buffer's connection before the agent knows of the exit.
func TestNoOutputAlarmOnQEMUExit(t *testing.T) {
	g := newGatedGuest(t)
	g.server.Kill()
	close(g.dead)
	g.Output.runGate(t.Context(), g.machine)
	if alarms := g.host.Alarms.List(); len(alarms) > 0 {
		t.Error(alarms)
	}
}
