package vm

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"time"

	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// ExitReason classifies why a guest stopped running.
type ExitReason string

// Values of ExitReason.
const (
	ExitShutdown     ExitReason = "guest-shutdown" // the guest powered itself off
	ExitStopped      ExitReason = "stopped"        // a stop was requested on this host
	ExitSignaled     ExitReason = "ended-outside"  // terminated by a signal that vmctl did not send
	ExitPanicked     ExitReason = "guest-panicked" // the guest's kernel panicked
	ExitGuestHung    ExitReason = "guest-silent"   // the guest showed no sign of life
	ExitCrashed      ExitReason = "crashed"        // QEMU failed or was killed
	ExitLeaseRevoked ExitReason = "revoked"        // killed, or not started, by the guard because this host has no lease on the guest
	ExitLeaseExpired ExitReason = "isolated"       // killed by the guard at lease expiry, because Spec.Isolation is "stop"
	ExitLaunchFailed ExitReason = "launch-failed"  // QEMU did not start
	ExitCauseUnknown ExitReason = "lost"           // the cause is unknown, because the guard was killed or the host was reset
)

// IsCrash reports whether the guest or its QEMU failed while running.
func (r ExitReason) IsCrash() bool {
	return r == ExitCrashed || r == ExitPanicked || r == ExitGuestHung
}

// Exit describes how a guest's QEMU exited.
type Exit struct {
	Reason ExitReason
	Code   int       // QEMU's exit status, or -1 after a signal
	Signal int       // 0 unless a signal killed QEMU
	Time   time.Time // zero if unknown
	Output string    // the last lines of QEMU's output
	// DiskError is set if a disk or a block job has reported an I/O error.
	DiskError bool
}

// DisksFlushed reports whether QEMU completed, mirrored and flushed every write before it exited.
func (e Exit) DisksFlushed() bool { return e.Code == 0 && e.Signal == 0 && !e.DiskError }

// String returns a human-readable summary.
func (e Exit) String() string {
	text := string(e.Reason)
	switch {
	case e.Signal != 0:
		text += fmt.Sprintf(" (signal %d)", e.Signal)
	case e.Code > 0:
		text += fmt.Sprintf(" (exit status %d)", e.Code)
	}
	if e.Output != "" && e.Reason != ExitShutdown && e.Reason != ExitStopped {
		text += ": " + e.Output
	}
	return text
}

// exitEvidence is what the agent observed before QEMU exited.
type exitEvidence struct {
	Requested bool       // this agent requested the stop
	Failed    ExitReason // the reason passed to Machine.KillWithExitReason
	Cause     string     // the reason in QEMU's SHUTDOWN event
	Panicked  bool
	DiskError bool
}

// ClassifyExit determines how QEMU exited, from the agent's observations and the guard's exit record.
// record is nil if the guard left none.
func (e exitEvidence) ClassifyExit(record *guard.ExitRecord) Exit {
	if record == nil {
		exit := Exit{Reason: ExitCauseUnknown, Code: -1}
		if e.Requested {
			exit.Reason = ExitStopped
		}
		return exit
	}
	exit := Exit{Code: record.Code, Signal: record.Signal, Time: record.Time, Output: exitMessage(record), DiskError: e.DiskError}
	switch {
	case record.Reason == guard.ReasonRevoked || record.Reason == guard.ReasonExpiredBeforeStart:
		exit.Reason = ExitLeaseRevoked
	case record.Reason == guard.ReasonKilledAtExpiry:
		exit.Reason = ExitLeaseExpired
	case record.Reason == guard.ReasonStartFailed:
		exit.Reason = ExitLaunchFailed
	case e.Failed != "" && !e.Requested && record.Reason == guard.ReasonKilled:
		exit.Reason = e.Failed
	case e.Requested || record.Reason == guard.ReasonKilled, e.Cause == "host-qmp-quit", e.Cause == "host-ui":
		exit.Reason = ExitStopped
	case record.Reason == guard.ReasonTerminated || e.Cause == "host-signal":
		exit.Reason = ExitSignaled
	case e.Panicked || e.Cause == "guest-panic":
		exit.Reason = ExitPanicked
	case record.Signal != 0 || record.Code != 0:
		exit.Reason = ExitCrashed
	default:
		exit.Reason = ExitShutdown
	}
	return exit
}

// IsShutdown reports whether the guard's record alone says that the guest has powered itself off. record may be nil.
func IsShutdown(record *guard.ExitRecord) bool {
	return exitEvidence{}.ClassifyExit(record).Reason == ExitShutdown
}

// ClassifyExitFromGuard determines how QEMU exited, from the agent's observations and the exit
// record that guardConn reports.
func (e exitEvidence) ClassifyExitFromGuard(guardConn interface {
	QEMUExitRecord() (guard.ExitRecord, bool)
}) Exit {
	if record, known := guardConn.QEMUExitRecord(); known {
		return e.ClassifyExit(&record)
	}
	return e.ClassifyExit(nil)
}

// harmlessWarnings matches two QEMU warnings that vmctl's own setup causes: one about its fw_cfg
// file name, and one about the target of its copy-before-write filter.
var harmlessWarnings = regexp.MustCompile(`(?m)^.*warning: (externally provided fw_cfg item names|` +
	`The target block device doesn't provide information about the block size).*\n?`)

// exitMessage returns the guard's message and QEMU's last output, without harmless warnings or the
// program name prefix.
func exitMessage(record *guard.ExitRecord) string {
	text := record.Message
	if output := strings.TrimSpace(harmlessWarnings.ReplaceAllString(record.Output, "")); output != "" {
		if text != "" {
			text += ": "
		}
		text += output
	}
	return strings.ReplaceAll(text, "qemu-system-x86_64: ", "")
}

// maxBackoff caps the delay before a restart.
const maxBackoff = 10 * time.Minute

// restartsAfterSignal limits the restarts of a guest that has no restart policy, but that another program has terminated.
const restartsAfterSignal = 3

// RecentRestarts counts the restarts within the policy's window.
func RecentRestarts(policy specs.Restart, restarts []time.Time, now time.Time) (count int) {
	for _, t := range restarts {
		if now.Sub(t) < policy.Window() {
			count++
		}
	}
	return count
}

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
			policy = specs.Restart{Attempts: restartsAfterSignal}.WithDefaults()
		}
	case policy.Policy != specs.RestartAlways && policy.Policy != specs.RestartOnFailure:
		return false, 0, "restart policy is " + cmp.Or(policy.Policy, specs.RestartNever)
	case exit == ExitShutdown && policy.Policy == specs.RestartOnFailure:
		return false, 0, "the guest shut itself down, which is not a failure"
	}
	window := policy.Window()
	recent := RecentRestarts(policy, earlierRestarts, now)
	isLimited := policy.Attempts != specs.UnlimitedAttempts
	if isLimited && recent >= policy.Attempts {
		return false, 0, fmt.Sprintf("it was restarted %d times within %v. Look at its log, then start it by hand", recent, window)
	}
	delay = min(policy.Backoff(), maxBackoff)
	for range recent {
		delay = min(2*delay, maxBackoff)
	}
	if !isLimited {
		return true, delay, fmt.Sprintf("%s: restart %d within %v", exit, recent+1, window)
	}
	return true, delay, fmt.Sprintf("%s: restart %d of %d within %v", exit, recent+1, policy.Attempts, window)
}
