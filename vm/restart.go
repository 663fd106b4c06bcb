package vm

import (
	"cmp"
	"fmt"
	"time"

	"vmctl/vm/specs"
)

// maxBackoff caps the delay before a restart.
const maxBackoff = 10 * time.Minute

// DecideRestart reports whether a guest that has exited should be restarted on this host, with the
// delay and the reason. It is a pure function.
//
// Some exits override the policy:
//   - A guest stopped on request stays stopped.
//   - A guest whose lease was revoked must not start on this host.
//   - A guest killed at lease expiry has not failed and always restarts.
//   - A guest terminated by another program, such as the service manager, restarts a limited number
//     of times.
func DecideRestart(policy specs.Restart, earlierRestarts []time.Time, now time.Time, exit ExitReason) (restart bool, delay time.Duration, reason string) {
	switch {
	case exit == ExitStopped:
		return false, 0, "it was stopped on request"
	case exit == ExitLeaseExpired:
		return true, 0, "its lease had ended"
	case exit == ExitLeaseRevoked:
		return false, 0, "this host lost the right to run it"
	case exit == ExitSignaled:
		if policy.Policy == specs.RestartNever || policy.Policy == "" {
			policy = specs.Restart{}.WithDefaults()
		}
	case policy.Policy != specs.RestartAlways && policy.Policy != specs.RestartOnFailure:
		return false, 0, "restart policy is " + cmp.Or(policy.Policy, specs.RestartNever)
	case exit == ExitShutdown && policy.Policy == specs.RestartOnFailure:
		return false, 0, "the guest shut itself down, which is not a failure"
	}
	window := policy.Window()
	recent := 0
	for _, t := range earlierRestarts {
		if now.Sub(t) < window {
			recent++
		}
	}
	if recent >= policy.Attempts {
		return false, 0, fmt.Sprintf("it was restarted %d times within %v. Look at its log, then start it by hand", recent, window)
	}
	delay = min(policy.Backoff(), maxBackoff)
	for range recent {
		delay = min(2*delay, maxBackoff)
	}
	return true, delay, fmt.Sprintf("%s: restart %d of %d within %v", exit, recent+1, policy.Attempts, window)
}
