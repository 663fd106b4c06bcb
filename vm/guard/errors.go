package guard

import (
	"errors"
	"fmt"
)

// Errors returned by a guard or its client. They are wrapped, so test them with errors.Is.
var (
	// errStaleEpoch means that the request is for an older lease than the guest's: its epoch is
	// lower.
	errStaleEpoch = errors.New("stale epoch")
	// errUnknownEpoch means that the request is for a newer lease than the guest's: its epoch is
	// higher.
	errUnknownEpoch = errors.New("unknown epoch")
	// ErrPastDeadline means that the requested deadline has already passed.
	ErrPastDeadline = errors.New("deadline has passed")
	// ErrGone means that the guard or its QEMU has exited or is being terminated.
	ErrGone = errors.New("guest process is gone")
	// errPauseBusy means that an earlier checkpoint pause has not ended, or that the guard is still
	// resuming the guest from it.
	errPauseBusy = errors.New("a pause is still under way")
	// errPauseUsed means that the ID of a new checkpoint pause is not higher than all earlier IDs.
	errPauseUsed = errors.New("pause id was used before")
	// errPauseUnknown means that EndPause named a checkpoint pause that is neither in progress nor
	// was recently aborted by the guard.
	errPauseUnknown = errors.New("unknown pause")
	// errNotStandby means that ActivateStandbyWithLease was called for a QEMU that is not a
	// standby, or was already activated.
	errNotStandby = errors.New("not a standby")
	// errUnclaimed means that a renewal or pause was requested for a standby QEMU before
	// ActivateStandbyWithLease made it the running guest.
	errUnclaimed = errors.New("the standby has not been claimed")
	// errNoUserfault means that the guard failed to create a userfaultfd inside QEMU, or was never
	// asked to.
	errNoUserfault = errors.New("the guard could not create a userfaultfd in QEMU")
	// errMalformed means that the guard or the client could not parse a message.
	errMalformed = errors.New("malformed guard message")
	// errVersion means that the guard and the client use different protocol versions.
	errVersion = errors.New("guard speaks another protocol version")
	// ErrRunning means that a guard is already running for this guest on this host.
	ErrRunning = errors.New("a guard already runs for this guest")
	// ErrNoGuard means that there is no guard configuration file to attach to.
	ErrNoGuard = errors.New("no guard was started for this guest")
	// ErrDetached means that either side closed the connection. The guest may still be running.
	ErrDetached = errors.New("not connected to the guard")
)

// errorCodes maps errors to their codes on the wire.
var errorCodes = []struct {
	word string
	err  error
}{
	{"stale-epoch", errStaleEpoch},
	{"unknown-epoch", errUnknownEpoch},
	{"past-deadline", ErrPastDeadline},
	{"gone", ErrGone},
	{"pause-busy", errPauseBusy},
	{"pause-used", errPauseUsed},
	{"pause-unknown", errPauseUnknown},
	{"not-standby", errNotStandby},
	{"unclaimed", errUnclaimed},
	{"no-uffd", errNoUserfault},
	{"version", errVersion},
	{"malformed", errMalformed},
}

func encodeErrorCode(err error) string {
	for i := range errorCodes {
		if errors.Is(err, errorCodes[i].err) {
			return errorCodes[i].word
		}
	}
	return "malformed"
}

func decodeErrorCode(code string) error {
	for i := range errorCodes {
		if errorCodes[i].word == code {
			return errorCodes[i].err
		}
	}
	return fmt.Errorf("guard answered with error %q, unknown to this version", code)
}

// QEMUExitedError is an ErrGone that carries QEMU's exit record, if there is one.
type QEMUExitedError struct {
	// Record is nil if no exit record was found, which means that the guard itself was killed.
	Record *ExitRecord
	// Detail describes how the exit was detected.
	Detail string
}

func (e *QEMUExitedError) Error() string {
	if e.Record == nil {
		return fmt.Sprintf("%v: %s; there is no exit record", ErrGone, e.Detail)
	}
	return fmt.Sprintf("%v: %s; %s", ErrGone, e.Detail, e.Record)
}

// Is reports whether target is ErrGone.
func (e *QEMUExitedError) Is(target error) bool { return target == ErrGone }
