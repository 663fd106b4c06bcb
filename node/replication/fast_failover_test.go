package replication

import (
	"context"
	"errors"
	"io"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/store/bubbletest"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// gateReports is a fake lease core that answers nothing.
type gateReports chan ha.OutputGated

func (r gateReports) Submit(event ha.Event) { r <- event.(ha.OutputGated) }

// next skips repeated reports until one says isGated.
func (r gateReports) next(isGated bool) ha.OutputGated {
	for {
		if report := <-r; report.Gated == isGated {
			return report
		}
	}
}

func (g *gatedGuest) startGateReports() gateReports {
	reports := make(gateReports, 100)
	g.host.Runner.Core = reports
	g.t.Cleanup(task.Start(g.t.Context(), func(ctx context.Context) { g.Output.ReportGate(ctx, 1) }))
	return reports
}

func allowFastFailover(s *statetest.StateFields) {
	s.Record.Spec.Protection = specs.Protection{Level: specs.ProtectFT, FastFailover: true}
	s.Attached, s.Deadline = true, guard.NoLeaseDeadline
}

func TestLevelChangeKeepsGateUntilConfirmed(t *testing.T) {
	g := newGatedGuest(t)
	statetest.SetState(g.guest, allowFastFailover)
	reports := g.startGateReports()
	g.startAndAwaitGate()
	out, err := g.out.Accept()
	g.must(err)
	defer out.Close()
	in, err := g.in.Accept()
	g.must(err)
	defer in.Close()
	if g.Output.AssignToCheckpoint(1); len(reports) > 0 {
		t.Error("the guest is reported before the peer has a checkpoint")
	}
	g.Output.ReleaseCheckpoint(1)
	reports.next(true)
	const frame = "\x00\x00\x00\x06\x00\x00\x00\x00answer"
	_, err = io.WriteString(out, frame)
	g.must(err)

	g.setProtection(specs.ProtectResume, "")
	request := reports.next(false)
	g.guest.ConfirmOutputMayOpen(ha.OutputMayOpen{Epoch: 1, Request: request.Request - 1})
	g.must(in.SetReadDeadline(time.Now().Add(100 * time.Millisecond)))
	if left, err := io.ReadAll(in); !errors.Is(err, os.ErrDeadlineExceeded) || len(left) > 0 {
		t.Fatalf("before the confirmation, %q leaves (%v)", left, err)
	}
	g.guest.ConfirmOutputMayOpen(ha.OutputMayOpen{Epoch: 1, Request: request.Request})
	g.must(in.SetReadDeadline(time.Now().Add(10 * time.Second)))
	if left, err := io.ReadAll(in); err != nil || string(left) != frame {
		t.Errorf("after the confirmation, %q leaves (%v)", left, err)
	}
}

// TestAdoptedFilterStaysUntilConfirmed has an agent that died right after a change to the level resume.
func TestAdoptedFilterStaysUntilConfirmed(t *testing.T) {
	g := newGatedGuest(t)
	g.setProtection(specs.ProtectResume, "")
	g.machine.StartedByPreviousAgent = true
	g.guest.ResetOutputGate(true)
	request := g.startGateReports().next(false)
	commands := len(g.server.Calls("qom-list"))
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if g.Output.run(ctx, g.machine); len(g.server.Calls("qom-list")) > commands {
		t.Fatal("before the confirmation, the filter is being removed")
	}
	g.start()
	g.guest.ConfirmOutputMayOpen(ha.OutputMayOpen{Epoch: 1, Request: request.Request})
	g.waitUntil("the filter is removed", func() bool { return len(g.server.Calls("qom-list")) > commands })
}

func TestHostDeviceAndGateExcludeEachOther(t *testing.T) {
	g, core := statetest.NewGuest(t, "a"), &statetest.FakeLeaseCore{}
	statetest.SetState(g, allowFastFailover)
	statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Spec.Devices = []specs.Device{{Type: "serial"}} })
	expect := func(when string, want bool) {
		t.Helper()
		g.ReportOutputGate(core, 1, true, false)
		if now := g.State(); now.MayFailOverFast() != want {
			t.Errorf("%s, a fast failover is possible: %t; reported: %+v", when, !want, core.Events)
		}
	}
	g.ResetOutputGate(false)
	expect("while the port may have a device", false)
	g.SetGateBypassed(false)
	expect("with an empty port", true)
	g.SetGateBypassed(true)
	expect("before the core has answered", true)
	g.ConfirmOutputMayOpen(ha.OutputMayOpen{Epoch: 1, Request: core.Events[len(core.Events)-1].(ha.OutputGated).Request})
	expect("after its answer", false)
}

func TestCaptureWaitsForALaterCheckpoint(t *testing.T) {
	g := newGatedGuest(t)
	statetest.SetState(g.guest, allowFastFailover)
	g.guest.ReportOutputGate(&statetest.FakeLeaseCore{}, 1, true, false)
	bubbletest.Test(t, func(t *testing.T) {
		confirm := func(meanwhile func()) error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			done := make(chan error)
			go func() { done <- g.Output.ConfirmOwnership(ctx, g.machine) }()
			synctest.Wait()
			meanwhile()
			return <-done
		}
		g.Output.AssignToCheckpoint(1)
		if confirm(func() { g.Output.ReleaseCheckpoint(1) }) == nil {
			t.Error("a checkpoint from before the capture confirms it")
		}
		if err := confirm(func() { g.Output.AssignToCheckpoint(2); g.Output.ReleaseCheckpoint(2) }); err != nil {
			t.Error(err)
		}
	})
}

func TestNoFastClaimBeforeTheReplicaIsDurable(t *testing.T) {
	s, _ := newCompleteReplica(t)
	s.test.Peers.SeenAt = time.Now()
	if !s.PrepareFastClaim() {
		t.Error("a guest without fast failover delays the others")
	}
	if s.guest.SetGatedOnOwner(true); s.PrepareFastClaim() || len(s.kernelSilent) == 0 {
		t.Fatal("a replica with unsynced writes may be claimed, or is not being synced")
	}
	if s.syncBeforeClaim(func(ha.StandbyReplicaReport) {}, s.candidate(t.Context()), true); !s.PrepareFastClaim() {
		t.Error("the replica is not synced while the owner's last heartbeat is recent")
	}
}
