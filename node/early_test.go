package node

import (
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/state"
)

// TestDelayedAlarms checks that an alarm that clears while held back is never raised, and that a
// persistent alarm is raised once.
func TestEarlyAlarms(t *testing.T) {
	var e early
	var told []string
	say := func(a ha.Alarm) {
		told = append(told, string(a.Guest)+map[bool]string{true: " on", false: " off"}[a.On])
	}
	held := true
	hold := func(heldBack) bool { return held }
	pass := func(guest ha.GuestID, on bool) {
		e.pass(ha.Alarm{Kind: ha.AlarmUnprotected, Guest: guest, On: on}, time.Time{}, hold, say)
	}
	want := func(words ...string) {
		t.Helper()
		if !slices.Equal(told, words) {
			t.Errorf("told was %q, not %q", told, words)
		}
		told = nil
	}
	pass("short", true)
	pass("long", true)
	want()
	pass("short", false)
	want("short off") // clears an alarm that was never raised
	e.look(hold, say)
	want()
	held = false
	e.look(hold, say)
	e.look(hold, say)
	want("long on")
	pass("long", false)
	pass("at once", true)
	want("long off", "at once on")
	held = true
	pass("another core's", true)
	e.forget()
	held = false
	e.look(hold, say)
	want()
}

// TestIsInitialSync checks that only a replica's first sync, or a migration, delays the alarm.
func TestStartsAreEarly(t *testing.T) {
	moved := state.State{Phase: state.Synced}
	moved.Record.Move = &records.Move{}
	if !begins(moved) {
		t.Error("the replica of a guest that is moved is made anew")
	}
	for _, test := range []struct {
		phase  state.Phase
		reason string
		want   bool
	}{
		{state.Unreplicated, "", true}, {state.Connecting, "", true}, {state.Resync, "", true},
		{state.Connecting, "connection refused", false}, {state.Outdated, "", false}, {state.Synced, "", false},
	} {
		if got := begins(state.State{Phase: test.phase, Reason: test.reason}); got != test.want {
			t.Errorf("%s, %q: %t", test.phase, test.reason, got)
		}
	}
}
