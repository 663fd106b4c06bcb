package vm

import (
	"strings"
	"testing"
	"time"

	"vmctl/vm/specs"
)

func TestDecideRestart(t *testing.T) {
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	ago := func(seconds ...int) (times []time.Time) {
		for _, s := range seconds {
			times = append(times, now.Add(-time.Duration(s)*time.Second))
		}
		return times
	}
	policy := func(name string) specs.Restart {
		return specs.Restart{Policy: name, Attempts: 3, WindowSeconds: 60, BackoffSeconds: 2}
	}
	tests := []struct {
		name       string
		policy     specs.Restart
		history    []time.Time
		exit       ExitReason
		restart    bool
		after      time.Duration
		wantReason string
	}{
		{"never", policy(specs.RestartNever), nil, ExitCrashed, false, 0, "policy is never"},
		{"no policy", specs.Restart{}, nil, ExitCrashed, false, 0, "policy is never"},
		{"crash", policy(specs.RestartOnFailure), nil, ExitCrashed, true, 2 * time.Second, "restart 1 of 3"},
		{"panic", policy(specs.RestartOnFailure), nil, ExitPanicked, true, 2 * time.Second, "guest-panicked"},
		{"host reset", policy(specs.RestartOnFailure), nil, ExitCauseUnknown, true, 2 * time.Second, "lost"},
		{"launch failed", policy(specs.RestartOnFailure), nil, ExitLaunchFailed, true, 2 * time.Second, "launch-failed"},
		{"shut down", policy(specs.RestartOnFailure), nil, ExitShutdown, false, 0, "not a failure"},
		{"shut down, always", policy(specs.RestartAlways), nil, ExitShutdown, true, 2 * time.Second, "guest-shutdown"},
		{"stopped, always", policy(specs.RestartAlways), nil, ExitStopped, false, 0, "on request"},
		{"isolated, never", policy(specs.RestartNever), nil, ExitLeaseExpired, true, 0, "lease"},
		{"ended from outside", policy(specs.RestartOnFailure), nil, ExitSignaled, true, 2 * time.Second, "ended-outside"},
		{"ended from outside, never", policy(specs.RestartNever), nil, ExitSignaled, true, 2 * time.Second, "restart 1 of 3"},
		{"ended from outside again and again", policy(specs.RestartNever), ago(50, 30, 10), ExitSignaled, false, 0, "3 times"},
		{"revoked, always", policy(specs.RestartAlways), nil, ExitLeaseRevoked, false, 0, "lost the right"},
		{"second", policy(specs.RestartOnFailure), ago(10), ExitCrashed, true, 4 * time.Second, "restart 2 of 3"},
		{"third", policy(specs.RestartOnFailure), ago(30, 10), ExitCrashed, true, 8 * time.Second, "restart 3 of 3"},
		{"too many", policy(specs.RestartOnFailure), ago(50, 30, 10), ExitCrashed, false, 0, "3 times within 1m0s"},
		{"old ones do not count", policy(specs.RestartOnFailure), ago(600, 60, 10), ExitCrashed, true, 4 * time.Second, "restart 2 of 3"},
		{"clock set back", policy(specs.RestartOnFailure), ago(-10, -20, -30), ExitCrashed, false, 0, "3 times"},
		{"bounded", specs.Restart{Policy: specs.RestartAlways, Attempts: 1000, WindowSeconds: 1e6, BackoffSeconds: 60}, ago(make([]int, 900)...), ExitCrashed, true, maxBackoff, "901 of 1000"},
	}
	for _, test := range tests {
		restart, after, reason := DecideRestart(test.policy, test.history, now, test.exit)
		if restart != test.restart || after != test.after || !strings.Contains(reason, test.wantReason) {
			t.Errorf("%s: got %v, %v, %q", test.name, restart, after, reason)
		}
	}
}
