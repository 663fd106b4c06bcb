package replication

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/snapshot/wire"
	"vmctl/vm"
)

// silentPeer is a fake peer on which every call fails.
type silentPeer struct {
	heard bool
	said  cluster.Info
}

func (p *silentPeer) Dial(context.Context, string, string, wire.Options) (*wire.Conn, error) {
	return nil, errors.New("nobody answers")
}
func (p *silentPeer) Compare(context.Context) error { return errors.New("nobody answers") }
func (p *silentPeer) Heard() bool                   { return p.heard }
func (p *silentPeer) Said() cluster.Info            { return p.said }

// testPrimary is a Primary together with its test guest and fake peer.
type side struct {
	*Side
	test *statetest.Guest
	peer *silentPeer
}

func newSide(t *testing.T) *side {
	t.Helper()
	g, peer := statetest.New(t, "a"), &silentPeer{}
	host := &Host{
		Runner: &run.Runner{Core: &statetest.Core{}, Journal: g.Desk.Journal, Log: slog.New(slog.DiscardHandler)},
		DB:     g.Host.DB, Journal: g.Desk.Journal, Alarms: g.Desk.Alarms, Peer: peer, Ends: func() bool { return false },
	}
	return &side{New(host, g.Guest), g, peer}
}

func TestLateness(t *testing.T) {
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
		if _, late := lateness(c.synced, now.Add(-c.age), c.interval, now); late != c.late {
			t.Errorf("%+v: %v", c, late)
		}
	}
	if _, late := lateness(true, time.Time{}, time.Second, now); late {
		t.Error("no checkpoint yet is late")
	}
}

var errDisk = errors.New("the peer's disk is full")

// TestResyncAlarm checks that only failures against a reachable peer count toward the alarm.
func TestResyncFails(t *testing.T) {
	s := newSide(t)
	d := s.test.Desk
	now, f, silent := time.Unix(1000, 0), failures{}, false
	fail := func(after time.Duration) {
		now = now.Add(after)
		f = s.countFailure(f, errDisk, silent, now)
		s.noteLost(errDisk)
	}
	for range 5 {
		fail(failingFor)
	}
	if len(d.Kinds()) != 0 || f.count != 0 {
		t.Errorf("%+v without a peer: %q", f, d.Kinds())
	}
	s.peer.heard = true
	for range 2 * mostFailures { // enough failures, but within too short a time
		fail(time.Second)
	}
	s.setLost("") // the replica was in sync for a while, then the lease core marked it outdated
	fail(failingFor)
	fail(failingFor)
	if len(d.Kinds()) != 0 {
		t.Errorf("too early: %q, %+v", d.Kinds(), f)
	}
	silent = true // the link was cut, and the peer is back by the time the attempt fails
	fail(time.Second)
	silent = false
	fail(time.Second)
	fail(failingFor)
	if len(d.Kinds()) != 0 {
		t.Errorf("after a cut: %q, %+v", d.Kinds(), f)
	}
	fail(time.Second)
	if got := fmt.Sprint(d.Kinds()); got != "[web/resync-failing]" || !strings.Contains(d.Alarms.List()[0].Text, errDisk.Error()) {
		t.Errorf("after %+v: %s", f, got)
	}
	if got := s.guest.Now().Failing; got != errDisk.Error() { // this aborts a migration
		t.Errorf("it fails because %q", got)
	}
	s.endAlarms(alarmResync)
	if len(d.Kinds()) != 0 {
		t.Errorf("after its end: %q", d.Kinds())
	}
}

// TestBeginAttemptClearsStaleReason checks that a connection error is shown while the peer is
// unreachable but not during a resync, whereas a disk resize remains the reason.
func TestReasonIsThePresentOne(t *testing.T) {
	s := newSide(t)
	want := func(step, reason string) {
		t.Helper()
		if now := s.guest.Now(); now.Reason != reason {
			t.Errorf("%s: %s: %q", step, now.Phase, now.Reason)
		}
	}
	s.noteLost(errDisk)
	s.begins(state.Connecting)
	want("the peer is silent", errDisk.Error())
	s.peer.heard = true
	s.begins(state.Connecting)
	want("it is back", "")
	s.noteLost(errDisk)
	s.begins(state.Resync)
	want("the resync has begun", "")
	s.guest.Change(func(s *state.State) { s.Reason = "disk0 is made larger" })
	s.begins(state.Resync)
	want("a disk has grown", "disk0 is made larger")
}

// TestUnreachablePeerIsNotSynced checks that the replica of an unreachable peer is not shown as
// synced.
func TestSilentPeerHasNothingInSync(t *testing.T) {
	now := state.State{Phase: state.Synced}
	if v := View(now, true); v.State != "synced" {
		t.Errorf("heard: %+v", v)
	}
	if v := View(now, false); v.State != "connecting" || v.Reason == "" {
		t.Errorf("silent: %+v", v)
	}
}

// TestReturningPeerSkipsBackoff checks that a peer which becomes reachable again is retried
// immediately.
func TestPeerThatIsBackIsTriedAtOnce(t *testing.T) {
	s := newSide(t)
	s.peer.heard = true
	if !s.rest(t.Context(), time.Hour, true) {
		t.Error("it was not noticed")
	}
	if s.rest(t.Context(), time.Millisecond, false) {
		t.Error("a peer that was heard all the time is back")
	}
}

// TestRecordSwitchover checks that a switchover is recorded only for disks that are durable and
// have not yet become the new owner's replica.
func TestLeftIsOfTheSameDisks(t *testing.T) {
	s := newSide(t)
	disk := vm.Disk{Name: "d0", Format: vm.FormatRaw}
	s.test.Want(disk)
	path := s.guest.Layout.Disk(disk, false).Path
	if err := errors.Join(os.MkdirAll(s.guest.Layout.Disks(), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	left := func(place records.Place, sequence uint64) *records.Moment {
		s.test.Put(place)
		s.Left(records.Moment{Epoch: 3, Sequence: sequence})
		return s.guest.Now().Place.Left
	}
	if at := left(records.Place{Epoch: 3}, 78); at == nil || *at != (records.Moment{Epoch: 3, Sequence: 78}) {
		t.Errorf("left at %+v", at)
	}
	if at := left(records.Place{Replica: true, Prepared: 4}, 79); at != nil {
		t.Errorf("the new owner's replica was left at %+v", at)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if at := left(records.Place{Epoch: 3}, 80); at != nil {
		t.Errorf("what could not be made durable was left at %+v", at)
	}
}

// TestWaitAfterResume checks that only a guest that has just resumed here gets the grace period.
func TestLetBegin(t *testing.T) {
	for _, test := range []struct {
		machine *state.Machine
		want    time.Duration
	}{
		{nil, 0},
		{&state.Machine{}, 0},
		{&state.Machine{Open: []byte{}}, firstSteps},
		{&state.Machine{Open: []byte{}, Adopted: true}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			if letBegin(t.Context(), test.machine); time.Since(began) != test.want {
				t.Errorf("%+v: %v", test.machine, time.Since(began))
			}
		})
	}
}
