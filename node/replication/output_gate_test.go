package replication

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"vmctl/node/run/runtest"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
)

// idleGuard is a stub guard that never records QEMU's exit.
type idleGuard struct {
	vm.Guard
	dead chan struct{}
}

func (g idleGuard) Dead() <-chan struct{}  { return g.dead }
func (idleGuard) PID() int                 { return 1 }
func (idleGuard) Launch() (l guard.Launch) { return l }
func (idleGuard) Done() <-chan struct{}    { return nil }
func (idleGuard) Close() error             { return nil }
func (idleGuard) Status(context.Context) (guard.Status, error) {
	return guard.Status{Deadline: guard.Forever}, nil
}

// gatedGuest is a guest with protection level ft and one NIC, together with a fake of QEMU's side.
type gated struct {
	*side
	t       *testing.T
	server  *qmptest.Machine
	dead    chan struct{} // close to signal QEMU's death
	machine *state.Machine
	out, in net.Listener
}

func newGated(t *testing.T) *gated {
	t.Helper()
	g := &gated{side: newSide(t), t: t, dead: make(chan struct{})}
	server := qmptest.StartMachine(t, qmp.StateRunning)
	g.server = server
	server.Return("qom-list", []any{})
	server.Return("chardev-add", nil)
	server.Return("object-add", nil)
	g.guest.Change(func(s *state.State) { s.Record.Spec.NICs = []vm.NIC{{Type: vm.NICUser}} })
	g.set(vm.ProtectFT, vm.DegradedRun)
	platform := vm.NewPlatform("", nil, slog.New(slog.DiscardHandler))
	platform.Dial = func(ctx context.Context, _ string) (vm.Monitor, error) { return qmp.Dial(ctx, server.Path(), nil) }
	layout := g.guest.Layout
	layout.Runtime = runtest.Dir(t)("")
	out, in := layout.Output(0)
	g.out, g.in = g.listen(out), g.listen(in)
	g.machine = &state.Machine{Machine: vm.Found(platform, g.guest.Spec(), layout, idleGuard{dead: g.dead}), Epoch: 1}
	g.must(g.machine.Adopt(t.Context()))
	t.Cleanup(g.machine.Close)
	return g
}

func (g *gated) must(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g *gated) listen(path string) net.Listener {
	socket, err := net.Listen("unix", path)
	g.must(err)
	g.t.Cleanup(func() { _ = socket.Close() })
	return socket
}

func (g *gated) set(level, degraded string) {
	g.guest.Change(func(s *state.State) { s.Record.Spec.Protection = vm.Protection{Level: level, Degraded: degraded} })
}

func (g *gated) follow() {
	g.t.Cleanup(task.Start(g.t.Context(), func(ctx context.Context) { g.Output.follow(ctx, g.machine) }))
}

func (g *gated) until(what string, is func() bool) {
	g.t.Helper()
	for since := time.Now(); !is(); time.Sleep(time.Millisecond) {
		if time.Since(since) > 10*time.Second {
			g.t.Fatalf("waited in vain until %s", what)
		}
	}
}

// TestOutputAlarmClears checks that the output alarm clears when buffering is no longer wanted.
func TestOutputAlarmEnds(t *testing.T) {
	g := newGated(t)
	g.must(g.in.Close())
	g.follow()
	g.until("the alarm stands", func() bool { return len(g.host.Alarms.List()) == 1 })
	if alarm := fmt.Sprint(g.host.Alarms.List()); !strings.Contains(alarm, "leaves unprotected") {
		t.Errorf("QEMU has no filter, and the alarm is %s", alarm)
	}
	g.set(vm.ProtectResume, "")
	g.until("the alarm ends", func() bool { return len(g.host.Alarms.List()) == 0 })
}

// startAndAwaitGate runs the output buffer and waits until it has a gate.
func (g *gated) join() {
	g.t.Helper()
	g.follow()
	g.until("there is a gate", func() bool { return g.Output.at() != nil })
}

// TestHeldOnlyOncePeerCoversOutput checks that output counts as held only when the peer has a
// checkpoint that covers all released output, and never while the gate is open.
func TestHeldOnceThePeerHasAll(t *testing.T) {
	g := newGated(t)
	check := func(when string, want bool) {
		t.Helper()
		if _, _, held := g.Output.Delay(); held != want {
			t.Errorf("%s: held is %t", when, held)
		}
	}
	if g.Output.Mark(1) {
		t.Error("a checkpoint without a gate is called held")
	}
	g.join()
	g.Output.Release(1)
	check("the peer's checkpoint is older than the gate", false)
	if !g.Output.Mark(2) {
		t.Error("a checkpoint behind the gate is not called held")
	}
	check("a newer one is on its way", false)
	g.Output.Release(2)
	check("the peer has it", true)
	g.guest.Change(func(s *state.State) { s.Detached = true })
	g.Output.outdated(1)
	check("the peer is gone", false)
	g.Output.Mark(3)
	g.Output.Release(3)
	_, err := g.Output.Hold(t.Context())
	g.must(err)
	check("the peer's checkpoint was taken with the gate open", false)
	g.Output.Mark(4)
	g.Output.Release(4)
	check("the peer has the next", true)
}

// TestDegradedModeAppliesImmediately checks that a change of the degraded setting does not wait for
// the resync to end.
func TestDegradedHoldsAtOnce(t *testing.T) {
	g := newGated(t)
	g.guest.Change(func(s *state.State) { s.Detached = true })
	g.join()
	g.set(vm.ProtectFT, vm.DegradedHold)
	g.until("nothing leaves", func() bool { return !g.Output.opened() })
	g.set(vm.ProtectFT, vm.DegradedRun)
	g.until("all leaves", g.Output.opened)
}

// TestOverheadTestIgnoresDegradedHold checks that `degraded: hold` does not block a guest with
// protection level resume while the overhead of ft is being measured.
func TestTrialSilencesNobody(t *testing.T) {
	g := newGated(t)
	g.set(vm.ProtectResume, vm.DegradedHold)
	g.guest.Change(func(s *state.State) { s.Trying, s.Detached = true, true })
	if g.join(); !g.Output.opened() {
		t.Error("the guest is silent without its peer")
	}
}

// TestDegradedHoldClosesOpenGate checks that `degraded: hold` starts with a closed gate, even if
// output was unbuffered at the previous protection level.
func TestSilentThoughOpenBefore(t *testing.T) {
	g := newGated(t)
	g.set(vm.ProtectRestart, "")
	g.guest.Change(func(s *state.State) { s.Detached = true })
	g.Output.outdated(1)
	g.guest.Change(func(s *state.State) { s.Detached = false })
	g.set(vm.ProtectFT, vm.DegradedHold)
	if g.join(); g.Output.opened() {
		t.Error("what the guest sends leaves")
	}
}

// TestBufferedPacketsFlushedOnGateRemoval checks that buffered packets are not lost when ft or an
// overhead measurement ends.
func TestHeldLeavesWithTheGate(t *testing.T) {
	g := newGated(t)
	g.join()
	out, err := g.out.Accept()
	g.must(err)
	defer out.Close()
	in, err := g.in.Accept()
	g.must(err)
	defer in.Close()
	const frame = "\x00\x00\x00\x06\x00\x00\x00\x00answer"
	_, err = io.WriteString(out, frame)
	g.must(err)
	g.set(vm.ProtectResume, "")
	g.must(in.SetReadDeadline(time.Now().Add(10 * time.Second)))
	if left, err := io.ReadAll(in); err != nil || string(left) != frame {
		t.Errorf("%q leaves, %v", left, err)
	}
}

// TestDegradedHoldBlocksUntilInSync checks that with `degraded: hold` a checkpoint releases no
// output unless the peer could fail over to it.
func TestSilentUntilReplicaCounts(t *testing.T) {
	g := newGated(t)
	g.set(vm.ProtectFT, vm.DegradedHold)
	g.join()
	out, err := g.out.Accept()
	g.must(err)
	defer out.Close()
	_, err = io.WriteString(out, "\x00\x00\x00\x06\x00\x00\x00\x00answer")
	g.must(err)
	for n, counts := range []bool{false, true} {
		g.guest.Change(func(s *state.State) { s.Attached = counts })
		g.Output.Mark(uint64(n + 1))
		g.Output.Release(uint64(n + 1))
		if waited, _ := g.Output.at().Delay(); (waited > 0) != counts {
			t.Errorf("the replica counts: %t, the frame has left: %t", counts, waited > 0)
		}
	}
}

// TestNoOutputAlarmOnQEMUExit checks that no alarm is raised when an exiting QEMU closes its gate
// before the exit is known.
func TestNoOutputAlarmAtTheEnd(t *testing.T) {
	g := newGated(t)
	g.server.Kill()
	close(g.dead)
	g.Output.hold(t.Context(), g.machine)
	if alarms := g.host.Alarms.List(); len(alarms) > 0 {
		t.Error(alarms)
	}
}
