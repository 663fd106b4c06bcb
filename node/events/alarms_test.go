package events_test

import (
	"context"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/events/eventstest"
	"vmctl/store/bubbletest"
)

// TestAlarms checks that raising and clearing an alarm each notify once, and that a restarted agent
// inherits the active alarms. An inherited alarm that is raised again causes no new notification;
// the others are cleared after a timeout.
func TestAlarms(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	db := eventstest.OpenDB(t, path)
	d := eventstest.NewFixture(t, db)
	d.Alarms.RaiseOrClear("late", "web", false, "")
	d.Alarms.RaiseOrClear("late", "web", true, "old")
	d.Alarms.RaiseOrClear("late", "web", true, "older")
	d.Alarms.RaiseOrClear("late", "db", true, "old")
	d.Alarms.RaiseOrClear("clock", "", true, "went back")
	d.WantAlarmsAndNotifications(t, "begin", []string{"clock", "db/late", "web/late"}, []string{"web/lateon", "db/lateon", "clockon"})
	if text := d.Alarms.List()[2].Text; text != "older" {
		t.Errorf("the alarm's text is %q", text)
	}
	d.Alarms.RaiseOrClear("clock", "", false, "")
	d.WantAlarmsAndNotifications(t, "end", []string{"db/late", "web/late"}, []string{"clockoff"})
	d.Alarms.RaiseOrClear("odd", "db", true, "x")
	d.Alarms.ClearGuestAlarms("db")
	slices.Sort(d.Notified)
	d.WantAlarmsAndNotifications(t, "a removed guest", []string{"web/late"}, []string{"db/lateoff", "db/oddoff", "db/oddon"})
	d.Alarms.RaiseOrClear("ended", "", true, "x")
	since := d.Alarms.List()[1].Since.UTC()
	d.Journal.Flush()
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}

	db = eventstest.OpenDB(t, path)
	defer db.Close()
	next := eventstest.NewFixture(t, db)
	next.WantAlarmsAndNotifications(t, "the next agent", []string{"ended", "web/late"}, nil)
	if got := next.Alarms.List()[1].Since.UTC(); !got.Equal(since) {
		t.Errorf("the alarm's start time is %v, want %v", got, since)
	}
	next.Alarms.RaiseOrClear("late", "web", true, "still")
	next.WantAlarmsAndNotifications(t, "it lasts", []string{"ended", "web/late"}, nil)
	bubbletest.Test(t, func(t *testing.T) {
		emptyStatus := func(context.Context) (ha.LeaseCoreStatus, error) { return ha.LeaseCoreStatus{}, nil }
		go next.Alarms.ClearStaleAfterAgentRestart(t.Context(), emptyStatus, func(id ha.GuestID) string { return string(id) })
		time.Sleep(29 * time.Second)
		synctest.Wait()
		next.WantAlarmsAndNotifications(t, "too soon", []string{"ended", "web/late"}, nil)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		next.WantAlarmsAndNotifications(t, "whose end nobody saw", []string{"web/late"}, []string{"endedoff"})
	})
	next.Journal.Flush()
	if last := eventstest.NewFixture(t, db); !slices.Equal(last.ActiveAlarmKinds(), []string{"web/late"}) {
		t.Errorf("the stored alarms are %q", last.ActiveAlarmKinds())
	}
}

// TestResolvedAlarmsClearImmediately checks that an inherited alarm is cleared as soon as the lease
// state contradicts it, without waiting for the timeout.
func TestResolvedAlarmsClearImmediately(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	before := eventstest.NewFixture(t, db)
	before.Alarms.RaiseOrClear("witness-lost", "", true, "silent")
	for _, kind := range []string{"not-taken-over", "unprotected", "lease-expired"} {
		before.Alarms.RaiseOrClear(kind, "web", true, "x")
		before.Alarms.RaiseOrClear(kind, "db", true, "x")
	}
	before.Journal.Flush()
	next := eventstest.NewFixture(t, db)
	bubbletest.Test(t, func(t *testing.T) {
		var core atomic.Pointer[ha.LeaseCoreStatus]
		core.Store(&ha.LeaseCoreStatus{Self: "a", Now: 5})
		status := func(context.Context) (ha.LeaseCoreStatus, error) { return *core.Load(), nil }
		go next.Alarms.ClearStaleAfterAgentRestart(t.Context(), status, func(id ha.GuestID) string { return string(id) })
		synctest.Wait()
		if n := len(next.Alarms.List()); n != 7 {
			t.Errorf("only %d of 7 alarms are active before any state is known", n)
		}
		core.Store(&ha.LeaseCoreStatus{Self: "a", Now: 5, WitnessLastSeen: 4, Guests: []ha.GuestStatus{
			{GuestRecord: ha.GuestRecord{Guest: "web", Owner: "a"}, Deadline: 9},
			{GuestRecord: ha.GuestRecord{Guest: "db", Owner: "a", Outdated: true}, Deadline: 3},
		}})
		time.Sleep(time.Second)
		synctest.Wait()
		next.WantAlarmsAndNotifications(t, "the core knows", []string{"db/lease-expired", "db/unprotected"},
			[]string{"witness-lostoff", "web/not-taken-overoff", "web/unprotectedoff", "web/lease-expiredoff", "db/not-taken-overoff"})
	})
}

// A rename does not confirm an inherited alarm, which nobody would clear afterwards.
func TestInheritedAlarmEndsDespiteARename(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	before := eventstest.NewFixture(t, db)
	before.Alarms.RaiseOrClear("stale", "web", true, "web is late")
	before.Journal.Flush()
	next := eventstest.NewFixture(t, db)
	next.Alarms.RaiseOrClear("current", "web", true, "web is late")
	next.Alarms.RenameGuest("web", "shop")
	bubbletest.Test(t, func(t *testing.T) {
		emptyStatus := func(context.Context) (ha.LeaseCoreStatus, error) { return ha.LeaseCoreStatus{}, nil }
		next.Alarms.ClearStaleAfterAgentRestart(t.Context(), emptyStatus, nil)
	})
	if active := next.ActiveAlarmKinds(); !slices.Equal(active, []string{"shop/current"}) || next.Alarms.List()[0].Text != "shop is late" {
		t.Errorf("the active alarms are %+v", next.Alarms.List())
	}
}
