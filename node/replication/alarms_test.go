package replication

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestRPOWatch(t *testing.T) {
	const limit = 5 * time.Second
	good, bad := time.Second, 6*time.Second
	for _, test := range []struct {
		name string
		rpo  []time.Duration // one sample per second
		want string          // per sample: + raised, - clear
	}{
		{"always good", []time.Duration{good, limit, good}, "---"},
		{"one bad moment", []time.Duration{good, bad, bad, good, bad, bad, bad, good}, "--------"},
		{"bad for the settling time", []time.Duration{bad, bad, bad, bad, bad}, "---++"},
		{"good again", []time.Duration{bad, bad, bad, bad, good, good, bad, good, good, good, good}, "---+++++++-"},
	} {
		var w rpoWatch
		got, now := "", time.Unix(1000, 0)
		for _, rpo := range test.rpo {
			sign := "-"
			if w.step(now, rpo, limit) {
				sign = "+"
			}
			got, now = got+sign, now.Add(time.Second)
		}
		if got != test.want {
			t.Errorf("%s: %s, want %s", test.name, got, test.want)
		}
	}
}

// TestRPOTextNamesWorstAge checks that a raised alarm does not cite a checkpoint age that is within
// the limit.
func TestRPOTextNamesWorstAge(t *testing.T) {
	const limit = 2500 * time.Millisecond
	var w rpoWatch
	now, on := time.Unix(1000, 0), false
	for _, rpo := range []time.Duration{time.Second, 3 * time.Second, 4100 * time.Millisecond, 3 * time.Second, 3 * time.Second, 1300 * time.Millisecond} {
		now = now.Add(time.Second)
		on = w.step(now, rpo, limit)
	}
	if text := w.text("web", "node b", limit); !on || !strings.Contains(text, "up to 4.1s old, and more than 2.5s") {
		t.Errorf("alarm %t: %s", on, text)
	}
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
	s.host.clearAlarms(s.guest, alarmResync)
	if len(d.ActiveAlarmKinds()) != 0 {
		t.Errorf("after the alarm was cleared: %q", d.ActiveAlarmKinds())
	}
}
