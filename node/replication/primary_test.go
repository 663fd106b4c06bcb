package replication

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
	"vmctl/vm"
)

// fakeGuests is a node with plenty of memory and no other guest.
type fakeGuests struct{ isAgentStopping bool }

func (*fakeGuests) SecondaryOf(string) *Secondary              { return nil }
func (*fakeGuests) SpareBytesForRAMCopy(*state.Guest) int64    { return 1 << 40 }
func (*fakeGuests) SpareBytesForReplicaRAM(*state.Guest) int64 { return 1 << 40 }
func (*fakeGuests) UnreservedBytes(*state.Guest) int64         { return 1 << 40 }
func (*fakeGuests) SpendSpareBytes(int64)                      {}
func (g *fakeGuests) IsAgentStopping() bool                    { return g.isAgentStopping }

// newTestService returns the service of the node of g. All file systems of its host are mounted.
func newTestService(g *statetest.Guest, ramDir string) *Service {
	journal := g.EventFixture.Journal
	service := NewService(NodeDeps{
		RAMDir: ramDir, DB: g.Host.DB, Journal: journal, Alarms: g.EventFixture.Alarms, Peers: g.Peers, Guests: &fakeGuests{},
		Runner: &run.Runner{Core: &statetest.FakeLeaseCore{}, Journal: journal, Log: slog.New(slog.DiscardHandler)},
	})
	return service
}

// testPrimary is a Primary together with its test guest.
type testPrimary struct {
	*Primary
	test *statetest.Guest
}

func newTestPrimary(t *testing.T) *testPrimary {
	t.Helper()
	g := statetest.NewGuest(t, "a")
	return &testPrimary{NewPrimary(newTestService(g, ""), g.Guest), g}
}

var errDisk = errors.New("the peer's disk is full")

// Calls to a host that is off end now with a timeout, now with "no route to host".
func TestLostPartnerIsReportedOnce(t *testing.T) {
	s := newTestPrimary(t)
	want := func(count int) {
		t.Helper()
		got := strings.Count(strings.Join(s.test.EventFixture.Notified, " "), "replication-lost")
		if got != count {
			t.Errorf("%d events, want %d", got, count)
		}
	}

	for range 10 {
		s.onReplicationLost(&net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded})
		s.onReplicationLost(&net.OpError{Op: "dial", Err: syscall.EHOSTUNREACH})
		s.onReplicationLost(errors.New("the handshake has timed out"))
	}
	want(1)

	s.test.Peers.Reachable = true
	for range 10 {
		s.onReplicationLost(errDisk)
		s.onReplicationLost(errors.New("its pool is missing"))
	}
	want(3)

	s.setStopReason("")
	s.onReplicationLost(errDisk)
	want(4)
}

// TestBeginAttemptClearsStaleReason checks that a connection error is shown while the peer is
// unreachable but not during a resync, whereas a disk resize remains the reason.
func TestBeginAttemptClearsStaleReason(t *testing.T) {
	s := newTestPrimary(t)
	want := func(step, reason string) {
		t.Helper()
		if now := s.guest.State(); now.ReplicationPhaseReason() != reason {
			t.Errorf("%s: %s: %q", step, now.ReplicationPhase(), now.ReplicationPhaseReason())
		}
	}
	s.onReplicationLost(errDisk)
	s.beginAttempt(state.Connecting)
	want("the peer is silent", errDisk.Error())
	s.test.Peers.Reachable = true
	s.beginAttempt(state.Connecting)
	want("it is back", "")
	s.onReplicationLost(errDisk)
	s.beginAttempt(state.Resync)
	want("the resync has begun", "")
	statetest.SetState(s.guest, func(s *statetest.StateFields) { s.Reason = "disk0 is made larger" })
	s.beginAttempt(state.Resync)
	want("a disk has grown", "disk0 is made larger")
}

// TestUnreachablePeerIsNotSynced checks that the replica of an unreachable peer is not shown as
// synced.
func TestUnreachablePeerIsNotSynced(t *testing.T) {
	now := statetest.StateFields{Phase: state.Synced}.State()
	if v := ReplicaStatus(now, true); v.State != "synced" {
		t.Errorf("heard: %+v", v)
	}
	if v := ReplicaStatus(now, false); v.State != "connecting" || v.Reason == "" {
		t.Errorf("silent: %+v", v)
	}
}

// TestReturningPeerSkipsBackoff checks that a peer which becomes reachable again is retried
// immediately.
func TestReturningPeerSkipsBackoff(t *testing.T) {
	s := newTestPrimary(t)
	s.test.Peers.Reachable = true
	if !s.waitBeforeRetry(t.Context(), time.Hour, true) {
		t.Error("the peer's return was not detected")
	}
	if s.waitBeforeRetry(t.Context(), time.Millisecond, false) {
		t.Error("a peer that was always reachable is reported as returned")
	}
}

// TestWaitAfterResume checks that replication waits for resumeGracePeriod only if the guest has
// just resumed on this node.
func TestWaitAfterResume(t *testing.T) {
	for _, test := range []struct {
		machine *state.Machine
		want    time.Duration
	}{
		{nil, 0},
		{&state.Machine{}, 0},
		{&state.Machine{ResumedConnections: []byte{}}, resumeGracePeriod},
		{&state.Machine{ResumedConnections: []byte{}, StartedByPreviousAgent: true}, 0},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			began := time.Now()
			if waitAfterResume(t.Context(), test.machine); time.Since(began) != test.want {
				t.Errorf("%+v: %v", test.machine, time.Since(began))
			}
		})
	}
}

// TestWithoutNumbers checks that failures which differ only in numbers compare equal, and so
// produce one event.
func TestWithoutNumbers(t *testing.T) {
	for _, c := range []struct {
		a, b string
		same bool
	}{
		{"the replica refused checkpoint 1/37: no room", "the replica refused checkpoint 1/38: no room", true},
		{"dial 10.0.0.2:7440: refused", "dial 10.0.0.2:7440: no route to host", false},
		{"", "link lost", false},
	} {
		if same := withoutNumbers(c.a) == withoutNumbers(c.b); same != c.same {
			t.Errorf("%q and %q: %t", c.a, c.b, same)
		}
	}
}

// A hold excludes captures until Replicate has ended the tasks of the old link, so none of those may insist on that lock.
func TestEndedLinkDoesNotWaitForAHold(t *testing.T) {
	s := newTestPrimary(t)
	s.Capturer.pauseMu.Lock()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	ended := make(chan struct{})
	go func() { defer close(ended); s.runProtected(ctx, nil) }()
	select {
	case <-ended:
	case <-time.After(10 * time.Second):
		t.Error("the guest would stay paused for ever")
	}
}

// The user may resume a paused guest as soon as the next agent has adopted it, so that agent must know that it has no mirrors.
func TestEveryHeldArrivalIsStored(t *testing.T) {
	for _, runState := range []vm.RunState{vm.StateRunning, vm.StatePaused} {
		var local records.LocalState
		if storeResuming(&local, string(runState), true); !local.PausedForMirrors {
			t.Errorf("the hold of a guest that is %s is not stored", runState)
		}
	}
}
