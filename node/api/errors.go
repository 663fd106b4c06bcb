package api

import (
	"errors"
	"fmt"
	"net/http"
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
}

// Error returns the message, followed by the hint on a second line.
func (e *Error) Error() string {
	if e.Hint == "" {
		return e.Message
	}
	return e.Message + "\n  " + e.Hint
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

func (c Code) httpStatus() int {
	switch c {
	case Usage:
		return http.StatusBadRequest
	case NotFound:
		return http.StatusNotFound
	case Conflict:
		return http.StatusConflict
	case Unreachable:
		return http.StatusBadGateway
	case Unsafe:
		return http.StatusForbidden
	}
	return http.StatusInternalServerError
}
