package replication

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

// fakeGuests is a node with plenty of memory and no other guest.
type fakeGuests struct{ isAgentStopping bool }

func (*fakeGuests) SecondaryOf(string) *Secondary              { return nil }
func (*fakeGuests) SpareBytesForRAMCopy(*state.Guest) int64    { return 1 << 40 }
func (*fakeGuests) SpareBytesForReplicaRAM(*state.Guest) int64 { return 1 << 40 }
func (g *fakeGuests) IsAgentStopping() bool                    { return g.isAgentStopping }

// newTestService returns the service of the node of g. All file systems of its host are mounted.
func newTestService(g *statetest.Guest, ramDir string) *Service {
	journal := g.EventFixture.Journal
	service := NewService(NodeDeps{
		RAMDir: ramDir, DB: g.Host.DB, Journal: journal, Alarms: g.EventFixture.Alarms, Peers: g.Peers, Guests: &fakeGuests{},
		Runner: &run.Runner{Core: &statetest.FakeLeaseCore{}, Journal: journal, Log: slog.New(slog.DiscardHandler)},
	})
	service.unmountedMountPoint = func(string) string { return "" }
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

func TestCheckpointLateness(t *testing.T) {
	now := time.Unix(1000, 0)
	for _, c := range []struct {
		synced   bool
		age      time.Duration
		interval time.Duration
		late     bool
	}{
		{true, 29 * time.Second, time.Second, false}, {true, 31 * time.Second, time.Second, true}, {false, time.Hour, time.Second, false},
		{true, time.Minute, 5 * time.Second, false}, {true, 101 * time.Second, 5 * time.Second, true},
	} {
		if _, late := checkpointLateness(c.synced, now.Add(-c.age), c.interval, now); late != c.late {
			t.Errorf("%+v: %v", c, late)
		}
	}
	if _, late := checkpointLateness(true, time.Time{}, time.Second, now); late {
		t.Error("a guest without a first checkpoint is reported as late")
	}
}

var errDisk = errors.New("the peer's disk is full")

// TestResyncAlarm checks that only failures against a reachable peer count toward the alarm.
func TestResyncAlarm(t *testing.T) {
	s := newTestPrimary(t)
	d := s.test.EventFixture
	now, f, unreachable := time.Unix(1000, 0), failureStreak{}, false
	fail := func(after time.Duration) {
		now = now.Add(after)
		f = s.countFailure(f, errDisk, unreachable, now)
		s.onReplicationLost(errDisk)
	}
	for range 5 {
		fail(resyncAlarmDelay)
	}
	if len(d.ActiveAlarmKinds()) != 0 || f.count != 0 {
		t.Errorf("%+v without a peer: %q", f, d.ActiveAlarmKinds())
	}
	s.test.Peers.Reachable = true
	for range 2 * maxResyncFailures { // enough failures, but within too short a time
		fail(time.Second)
	}
	s.setStopReason("") // the replica was in sync for a while, then the lease core marked it outdated
	fail(resyncAlarmDelay)
	fail(resyncAlarmDelay)
	if len(d.ActiveAlarmKinds()) != 0 {
		t.Errorf("too early: %q, %+v", d.ActiveAlarmKinds(), f)
	}
	unreachable = true // the link was cut, and the peer is back by the time the attempt fails
	fail(time.Second)
	unreachable = false
	fail(time.Second)
	fail(resyncAlarmDelay)
	if len(d.ActiveAlarmKinds()) != 0 {
		t.Errorf("after a disconnect: %q, %+v", d.ActiveAlarmKinds(), f)
	}
	fail(time.Second)
	if got := fmt.Sprint(d.ActiveAlarmKinds()); got != "[web/resync-failing]" || !strings.Contains(d.Alarms.List()[0].Text, errDisk.Error()) {
		t.Errorf("after %+v: %s", f, got)
	}
	if got := s.guest.State().ResyncFailure(); got != errDisk.Error() { // a migration aborts when it sees this failure
		t.Errorf("the failure reason is %q", got)
	}
	s.clearAlarms(alarmResync)
	if len(d.ActiveAlarmKinds()) != 0 {
		t.Errorf("after the alarm was cleared: %q", d.ActiveAlarmKinds())
	}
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

// TestRecordSwitchover checks that a switchover is recorded only for disks that are durable and
// have not yet become the new owner's replica.
func TestRecordSwitchover(t *testing.T) {
	s := newTestPrimary(t)
	disk := vm.Disk{Name: "d0", Format: vm.FormatRaw}
	s.test.SetDisks(disk)
	path := s.guest.Layout.DiskFile(disk, false).Path
	if err := errors.Join(os.MkdirAll(s.guest.Layout.DisksDir(), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	left := func(place records.LocalState, sequence uint64) *records.SwitchoverPoint {
		s.test.SetLocalState(place)
		s.RecordSwitchover(records.SwitchoverPoint{Epoch: 3, Sequence: sequence})
		return s.guest.State().LocalState().SwitchedOver
	}
	if at := left(records.LocalState{Epoch: 3}, 78); at == nil || *at != (records.SwitchoverPoint{Epoch: 3, Sequence: 78}) {
		t.Errorf("the switchover point is %+v", at)
	}
	if at := left(records.LocalState{Replica: true, Prepared: 4}, 79); at != nil {
		t.Errorf("the new owner's replica has the switchover point %+v", at)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if at := left(records.LocalState{Epoch: 3}, 80); at != nil {
		t.Errorf("the switchover point %+v was recorded although the flush failed", at)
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
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			if waitAfterResume(t.Context(), test.machine); time.Since(began) != test.want {
				t.Errorf("%+v: %v", test.machine, time.Since(began))
			}
		})
	}
}
