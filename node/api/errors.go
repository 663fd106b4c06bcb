package api

import (
	"errors"
	"net/http"

	"vmctl/node/model"
	"vmctl/vm/specs"
)

// Code classifies a failure. The CLI maps each code to an exit code.
type Code = model.Code

// Error codes, in the order of the CLI's exit codes 1 to 6.
const (
	Failed      = model.Failed
	Usage       = model.Usage
	NotFound    = model.NotFound
	Conflict    = model.Conflict
	Unreachable = model.Unreachable
	Unsafe      = model.Unsafe
)

// Error is a user-facing failure with a code, a message and a hint.
type Error = model.Error

// Errorf returns an Error with a formatted message and no hint.
func Errorf(code Code, format string, args ...any) *Error { return model.Errorf(code, format, args...) }

// AsError converts err to an *Error. An error that wraps no *Error gets the code Failed.
func AsError(err error) *Error { return model.AsError(err) }

// AsSpecError is like AsError, but makes a bad spec an error of usage, with its field and reason.
func AsSpecError(err error) *Error {
	bad, isBadSpec := errors.AsType[*specs.SpecError](err)
	if !isBadSpec {
		return AsError(err)
	}
	return &Error{Code: Usage, Message: err.Error(), Field: bad.Field(), Reason: bad.Reason()}
}

// CauseWrongKey is the Error.Cause of a backup target whose key is wrong or missing.
const CauseWrongKey = model.CauseWrongKey

// CauseCancelled is the Error.Cause of a job that a user has cancelled.
const CauseCancelled = model.CauseCancelled

// ParseCode parses a code sent by another program. Unknown codes become Failed.
func ParseCode(text string) Code { return model.ParseCode(text) }

func httpStatus(c Code) int {
	switch c {
	case Usage:
		return http.StatusBadRequest
	case NotFound:
		return http.StatusNotFound
	case Conflict:
		return http.StatusConflict
	case Unreachable:
		return http.StatusBadGateway
	case Unsafe, Forbidden:
		return http.StatusForbidden
	}
	return http.StatusInternalServerError
}
