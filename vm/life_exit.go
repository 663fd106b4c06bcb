package vm

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"vmctl/vm/guard"
)

// ExitReason says why a guest ended.
type ExitReason string

// Values of ExitReason.
const (
	ExitShutdown ExitReason = "guest-shutdown" // the guest switched itself off
	ExitStopped  ExitReason = "stopped"        // somebody here told it to end
	ExitSignaled ExitReason = "ended-outside"  // a signal ended it that nobody here sent
	ExitPanicked ExitReason = "guest-panicked" // the guest's kernel gave up
	ExitSilent   ExitReason = "guest-silent"   // it did nothing any more
	ExitCrashed  ExitReason = "crashed"        // QEMU failed or was killed
	ExitRevoked  ExitReason = "revoked"        // the guard ended it: no lease
	ExitIsolated ExitReason = "isolated"       // the guard ended it at the end of its lease, as its spec says
	ExitFailed   ExitReason = "launch-failed"  // it never came up
	ExitLost     ExitReason = "lost"           // no record: guard killed, or host reset
)

// Crashed says whether the guest has failed, or its QEMU.
func (r ExitReason) Crashed() bool {
	return r == ExitCrashed || r == ExitPanicked || r == ExitSilent
}

// Exit is how a guest ended.
type Exit struct {
	Reason ExitReason
	Code   int       // QEMU's exit status, -1 if a signal ended it
	Signal int       // 0 if QEMU exited
	Time   time.Time // zero if unknown
	Output string    // the last lines QEMU wrote
	// DiskError is set if a disk or a block job has reported an I/O error.
	DiskError bool
}

// Flushed reports whether QEMU completed, mirrored and flushed every write before it exited.
func (e Exit) Flushed() bool { return e.Code == 0 && e.Signal == 0 && !e.DiskError }

// String is one line for people.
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

// Ending is what was seen of a guest's end before it was gone.
type Ending struct {
	Requested bool       // through this process
	Failed    ExitReason // for which this process has given it up
	Cause     string     // of QEMU's SHUTDOWN event
	Panicked  bool
	DiskError bool
}

// Exit puts what was seen together with what the guard recorded.
func (e Ending) Exit(record *guard.ExitRecord) Exit {
	if record == nil {
		exit := Exit{Reason: ExitLost, Code: -1}
		if e.Requested {
			exit.Reason = ExitStopped
		}
		return exit
	}
	exit := Exit{Code: record.Code, Signal: record.Signal, Time: record.Time, Output: messageOf(record), DiskError: e.DiskError}
	switch {
	case record.Reason == guard.ReasonRevoked || record.Reason == guard.ReasonExpired:
		exit.Reason = ExitRevoked
	case record.Reason == guard.ReasonIsolated:
		exit.Reason = ExitIsolated
	case record.Reason == guard.ReasonFailed:
		exit.Reason = ExitFailed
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

// ExitOf is how the machine of a guard ended.
func (e Ending) ExitOf(warden interface {
	Exit() (guard.ExitRecord, bool)
}) Exit {
	if record, known := warden.Exit(); known {
		return e.Exit(&record)
	}
	return e.Exit(nil)
}

// harmless matches QEMU's warnings about firmware files and about the activity log's filter.
var harmless = regexp.MustCompile(`(?m)^.*warning: (externally provided fw_cfg item names|The target block device doesn't provide information about the block size).*\n?`)

// messageOf is QEMU's own last words, without its name on every line.
func messageOf(record *guard.ExitRecord) string {
	text := record.Message
	if output := strings.TrimSpace(harmless.ReplaceAllString(record.Output, "")); output != "" {
		if text != "" {
			text += ": "
		}
		text += output
	}
	return strings.ReplaceAll(text, "qemu-system-x86_64: ", "")
}
