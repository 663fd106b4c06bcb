package qmp

import (
	"context"
	"errors"
	"fmt"
)

var (
	// ErrClosed means that QEMU has exited or either side closed the connection.
	ErrClosed = errors.New("QMP connection closed")
	// ErrNotQMP means that the listener on the socket did not send a QMP greeting.
	ErrNotQMP = errors.New("not a QMP socket")
	// ErrProtocol means that QEMU sent invalid QMP. The connection is then closed, so the error
	// also wraps ErrClosed.
	ErrProtocol = errors.New("QMP protocol violated")
	// ErrNotSent means that QEMU never received the command. The error also wraps the cause.
	ErrNotSent = errors.New("not sent")
	// ErrEventsDropped means that the subscriber's queue overflowed and the awaited event may have
	// been lost.
	ErrEventsDropped = errors.New("QMP events were dropped")
)

// A subset of QEMU's error classes.
const (
	ClassGeneric         = "GenericError"
	ClassCommandNotFound = "CommandNotFound"
)

// Error is an error reply from QEMU.
type Error struct {
	Command     string
	Class       string // QEMU's error class, usually ClassGeneric
	Description string // QEMU's human-readable message
}

func (e *Error) Error() string {
	if e.Class == ClassGeneric || e.Class == "" {
		return fmt.Sprintf("QEMU refused %s: %s", e.Command, e.Description)
	}
	return fmt.Sprintf("QEMU refused %s: %s (%s)", e.Command, e.Description, e.Class)
}

// canceledError returns the error for a command whose context ended before the reply arrived.
func canceledError(ctx context.Context, command string, sent bool) error {
	if !sent {
		return fmt.Errorf("qmp: %s: %w, still queued behind another command: %w", command, ErrNotSent, ctx.Err())
	}
	return fmt.Errorf("qmp: %s: no reply in time, QEMU may still carry it out: %w", command, ctx.Err())
}
