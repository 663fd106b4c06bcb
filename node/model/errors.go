package model

import (
	"encoding/json"
	"errors"
	"fmt"

	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

// Code classifies a failure. The CLI maps each code to an exit code.
type Code string

// Error codes, in the order of the CLI's exit codes 1 to 6.
const (
	Failed      Code = "failed"
	Usage       Code = "usage"
	NotFound    Code = "not_found"
	Conflict    Code = "conflict"
	Unreachable Code = "unreachable"
	Unsafe      Code = "unsafe"
)

// Error is a user-facing failure. Message states what was attempted and why it failed. Hint states
// what to do next.
type Error struct {
	Code    Code   `json:"code"`
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
	Cause   string `json:"cause,omitempty"` // names the few failures that a client treats specially
	Field   string `json:"field,omitempty"` // the field of the request to correct, if one alone is at fault
	// Reason is what is wrong with a spec, without the guest's name and the places that Message gives.
	Reason string `json:"reason,omitempty"`
}

// CauseWrongKey is the Error.Cause of a backup target whose key is wrong or missing.
const CauseWrongKey = "wrong-key"

// CauseCancelled is the Error.Cause of a job that a user has cancelled.
const CauseCancelled = "cancelled"

// These values of Error.Cause let the web console advise its own pages in place of the hint's command.
const (
	CauseRunning       = "running"
	CauseLocked        = "locked"
	CauseTemplate      = "template"
	CauseNameTaken     = "name-taken"
	CauseNoImage       = "no-image"
	CauseNoTarget      = "no-target"
	CausePoolInUse     = "pool-in-use"
	CauseDeviceInUse   = "device-in-use"
	CauseInMaintenance = "in-maintenance"
)

// Error returns the message, followed by the hint on a second line.
func (e *Error) Error() string {
	if e.Hint == "" {
		return e.Message
	}
	return e.Message + "\n  " + e.Hint
}

// maxMessage is the maximum length of an error's message or hint, in bytes.
const maxMessage = 8 << 10

// MarshalJSON redacts secrets from every error that an agent sends, and limits the error's length.
func (e *Error) MarshalJSON() ([]byte, error) {
	type plain Error
	sent := plain(*e)
	sent.Message = parse.ElideMiddle(redact.Text(e.Message), maxMessage)
	sent.Reason = parse.ElideMiddle(redact.Text(e.Reason), maxMessage)
	sent.Hint = parse.ElideMiddle(redact.Text(e.Hint), maxMessage)
	return json.Marshal(sent)
}

// Errorf returns an Error with a formatted message and no hint.
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// WithHint sets the hint of e and returns e.
func (e *Error) WithHint(format string, args ...any) *Error {
	e.Hint = fmt.Sprintf(format, args...)
	return e
}

// WithCause sets the cause of e and returns e.
func (e *Error) WithCause(cause string) *Error {
	e.Cause = cause
	return e
}

// WithField sets the field of e and returns e.
func (e *Error) WithField(field string) *Error {
	e.Field = field
	return e
}

// AsError converts err to an *Error. An error that wraps no *Error gets the code Failed.
func AsError(err error) *Error {
	var e *Error
	if errors.As(err, &e) {
		return e
	}
	return &Error{Code: Failed, Message: err.Error()}
}

// ParseCode parses a code sent by another program. Unknown codes become Failed.
func ParseCode(text string) Code {
	switch code := Code(text); code {
	case Usage, NotFound, Conflict, Unreachable, Unsafe:
		return code
	}
	return Failed
}
