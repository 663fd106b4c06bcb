package vm

import (
	"encoding/json"
	"slices"
	"testing"

	"vmctl/vm/guard"
)

func TestRunStateTracker(t *testing.T) {
	type event struct{ name, data string }
	tests := []struct {
		name   string
		events []event
		kinds  []EventKind
		state  RunState
	}{
		{"checkpoint", []event{{"STOP", ""}, {"RESUME", ""}}, nil, StateRunning},
		{"pause", []event{{"STOP", ""}}, nil, StatePaused},
		{"panic", []event{{"GUEST_PANICKED", `{"action":"pause"}`}, {"STOP", ""}}, []EventKind{EventPanicked}, StatePanicked},
		{"panic, then reset", []event{{"GUEST_PANICKED", `{"action":"pause"}`}, {"STOP", ""}, {"RESET", `{"reason":"host-qmp-system-reset"}`}, {"RESUME", ""}},
			[]EventKind{EventPanicked, EventReset}, StateRunning},
		{"crash kernel", []event{{"GUEST_PANICKED", `{"action":"run"}`}}, nil, StateRunning},
		{"disk full", []event{{"BLOCK_IO_ERROR", `{"action":"stop"}`}, {"STOP", ""}}, []EventKind{EventDiskError}, StateIOError},
		{"disk error passed to the guest", []event{{"BLOCK_IO_ERROR", `{"action":"report"}`}, {"STOP", ""}}, []EventKind{EventDiskError}, StatePaused},
		{"reboot", []event{{"RESET", `{"guest":true,"reason":"guest-reset"}`}}, []EventKind{EventReset}, StateRunning},
		{"reset of QEMU's own", []event{{"RESET", `{"guest":false,"reason":"none"}`}}, nil, StateRunning},
		{"off", []event{{"POWERDOWN", ""}, {"SHUTDOWN", `{"guest":true,"reason":"guest-shutdown"}`}, {"STOP", ""}}, []EventKind{EventShutdown}, StateShutdown},
		{"quit", []event{{"SHUTDOWN", `{"guest":false,"reason":"host-qmp-quit"}`}}, nil, StateRunning},
		{"sleep", []event{{"SUSPEND", ""}}, nil, StateSuspended},
		{"nonsense", []event{{"SHUTDOWN", `[1]`}, {"RESET", `{"guest":7}`}, {"FOO", `{`}}, nil, StateRunning},
	}
	for _, test := range tests {
		tracker := runStateTracker{State: StateRunning, Reported: StateRunning}
		var kinds []EventKind
		for _, e := range test.events {
			if kind := tracker.Apply(e.name, json.RawMessage(e.data)); kind != "" {
				kinds = append(kinds, kind)
			}
		}
		if !slices.Equal(kinds, test.kinds) || tracker.State != test.state {
			t.Errorf("%s: got %v and %s, want %v and %s", test.name, kinds, tracker.State, test.kinds, test.state)
		}
	}
}

func TestExitReason(t *testing.T) {
	tests := []struct {
		name     string
		evidence exitEvidence
		record   *guard.ExitRecord
		want     ExitReason
	}{
		{"nothing known", exitEvidence{}, nil, ExitCauseUnknown},
		{"guard died while it was being stopped", exitEvidence{Requested: true}, nil, ExitStopped},
		{"guest shut down", exitEvidence{Cause: "guest-shutdown"}, &guard.ExitRecord{Reason: guard.ReasonExited}, ExitShutdown},
		{"nobody watched", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonExited}, ExitShutdown},
		{"status", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonExited, Code: 1}, ExitCrashed},
		{"signal", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonExited, Code: -1, Signal: 11}, ExitCrashed},
		{"crash after the guest shut down", exitEvidence{Cause: "guest-shutdown"}, &guard.ExitRecord{Reason: guard.ReasonExited, Signal: 6}, ExitCrashed},
		{"panic", exitEvidence{Panicked: true}, &guard.ExitRecord{Reason: guard.ReasonExited}, ExitPanicked},
		{"panicked guest stopped by its user", exitEvidence{Panicked: true, Requested: true}, &guard.ExitRecord{Reason: guard.ReasonKilled}, ExitStopped},
		{"panicked guest that was given up", exitEvidence{Panicked: true, Failed: ExitPanicked}, &guard.ExitRecord{Reason: guard.ReasonKilled, Signal: 9}, ExitPanicked},
		{"its user was faster", exitEvidence{Requested: true, Failed: ExitGuestHung}, &guard.ExitRecord{Reason: guard.ReasonKilled, Signal: 9}, ExitStopped},
		{"it had crashed before", exitEvidence{Failed: ExitGuestHung}, &guard.ExitRecord{Reason: guard.ReasonExited, Signal: 11}, ExitCrashed},
		{"lease over", exitEvidence{Requested: true}, &guard.ExitRecord{Reason: guard.ReasonRevoked}, ExitLeaseRevoked},
		{"lease over before the start", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonExpiredBeforeStart}, ExitLeaseRevoked},
		{"stopped at the lease's end", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonKilledAtExpiry, Code: -1, Signal: 9}, ExitLeaseExpired},
		{"killed by another agent", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonKilled, Signal: 9}, ExitStopped},
		{"its guard was told to end by a signal", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonTerminated, Signal: 15}, ExitSignaled},
		{"QEMU was told to end by a signal", exitEvidence{Cause: "host-signal"}, &guard.ExitRecord{Reason: guard.ReasonExited}, ExitSignaled},
		{"asked to end by its user", exitEvidence{Requested: true, Cause: "host-signal"}, &guard.ExitRecord{Reason: guard.ReasonTerminated}, ExitStopped},
		{"quit by hand", exitEvidence{Cause: "host-qmp-quit"}, &guard.ExitRecord{Reason: guard.ReasonExited}, ExitStopped},
		{"not executable", exitEvidence{}, &guard.ExitRecord{Reason: guard.ReasonStartFailed}, ExitLaunchFailed},
	}
	for _, test := range tests {
		if got := test.evidence.ClassifyExit(test.record); got.Reason != test.want {
			t.Errorf("%s: got %s, want %s", test.name, got.Reason, test.want)
		}
	}
	text := exitEvidence{}.ClassifyExit(&guard.ExitRecord{Reason: guard.ReasonExited, Code: 1, Output: "qemu-system-x86_64: warning: externally provided fw_cfg item names should be prefixed with \"opt/\"\nqemu-system-x86_64: -foo: invalid option\n"}).String()
	if text != "crashed (exit status 1): -foo: invalid option" {
		t.Errorf("text: %s", text)
	}
}
