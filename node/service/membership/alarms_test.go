package membership

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/node/events/eventstest"
	"vmctl/node/records"
	"vmctl/node/service/servicetest"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
)

// TestDelayedAlarms checks that an alarm that clears while held back is never raised, and that a
// persistent alarm is raised once.
func TestDelayedAlarms(t *testing.T) {
	var e delayedAlarms
	var raised []string
	raise := func(a ha.Alarm) {
		raised = append(raised, string(a.Guest)+map[bool]string{true: " on", false: " off"}[a.On])
	}
	held := true
	hold := func(heldAlarm) bool { return held }
	submit := func(guest ha.GuestID, on bool) {
		e.submit(ha.Alarm{Kind: ha.AlarmUnprotected, Guest: guest, On: on}, time.Time{}, hold, raise)
	}
	want := func(expected ...string) {
		t.Helper()
		if !slices.Equal(raised, expected) {
			t.Errorf("notified %q, want %q", raised, expected)
		}
		raised = nil
	}
	submit("short", true)
	submit("long", true)
	want()
	submit("short", false)
	want("short off") // only the clearing is passed on; the alarm itself was never raised
	e.release(hold, raise)
	want()
	held = false
	e.release(hold, raise)
	e.release(hold, raise)
	want("long on")
	submit("long", false)
	submit("at once", true)
	want("long off", "at once on")
	held = true
	submit("another core's", true)
	e.reset()
	held = false
	e.release(hold, raise)
	want()
}

// TestIsInitialSync checks that only a replica's first sync, or a migration, delays the alarm.
func TestIsInitialSync(t *testing.T) {
	moved := statetest.StateFields{Phase: state.Synced, Record: records.Guest{Migration: &records.Migration{}}}.State()
	if !isInitialSync(moved) {
		t.Error("the sync of a migrating guest does not count as an initial sync")
	}
	for _, test := range []struct {
		phase  state.ReplicationPhase
		reason string
		want   bool
	}{
		{state.Unreplicated, "", true}, {state.Connecting, "", true}, {state.Resync, "", true},
		{state.Connecting, "connection refused", false}, {state.Outdated, "", false}, {state.Synced, "", false},
	} {
		if got := isInitialSync(statetest.StateFields{Phase: test.phase, Reason: test.reason}.State()); got != test.want {
			t.Errorf("%s, %q: %t", test.phase, test.reason, got)
		}
	}
}

// TestUnprotectedAlarmIncludesPeerState checks that the alarm for a guest without a replica
// includes the state that the peer announced.
func TestUnprotectedAlarmIncludesPeerState(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	d := eventstest.NewFixture(t, db)
	base, core := servicetest.PairBase(t, d)
	l := NewLeaseAlarms(base, core)
	base.Peers.Monitor.SetAdminState(cluster.NodeAdminState{Node: "b", Maintenance: true, Version: 1})
	l.OnNotice(ha.Alarm{Kind: ha.AlarmUnprotected, Guest: "u", On: true, Text: "not in sync"})
	l.OnNotice(ha.Alarm{Kind: ha.AlarmPeerLost, On: true, Text: "silent"})
	d.WantAlarmsAndNotifications(t, "unprotected", []string{"peer-maintenance", "u/unprotected"},
		[]string{"peer-maintenanceon", "u/unprotectedon", "peer-away"})
	if text := d.Alarms.List()[1].Text; text != "not in sync: b is in maintenance" {
		t.Error(text)
	}
	for _, kind := range []ha.AlarmKind{
		ha.AlarmWitnessLost, ha.AlarmLeaseExpiring, ha.AlarmLeaseExpired, ha.AlarmStorage, ha.AlarmClock, ha.AlarmFailoverClaimUnanswered,
	} {
		l.OnNotice(ha.Alarm{Kind: kind, On: true, Text: "x"})
		l.OnNotice(ha.Alarm{Kind: kind})
		d.Notified = d.Notified[max(0, len(d.Notified)-2):]
		d.WantAlarmsAndNotifications(t, string(kind), []string{"peer-maintenance", "u/unprotected"}, []string{string(kind) + "on", string(kind) + "off"})
	}
}
