package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/redact"
)

// exitInterrupted is the exit code of a command that was ended by a signal. It matches the shell's
// code for SIGINT.
const exitInterrupted = 130

// exitCodes is the only mapping from error classes to exit codes.
var exitCodes = map[api.Code]int{
	api.Failed:      1,
	api.Usage:       2,
	api.NotFound:    3,
	api.Conflict:    4,
	api.Unreachable: 5,
	api.Unsafe:      6,
}

// reportError prints err and returns the exit code. An unknown error class, such as one from a
// newer agent, counts as a general failure.
func reportError(err error, stderr io.Writer) int {
	if err == nil {
		return 0
	}
	if errors.Is(err, context.Canceled) {
		return exitInterrupted
	}
	e := classifyError(err)
	message := e.Message
	if message == "" {
		message = "the command failed, and the agent gave no reason"
	}
	if !strings.HasPrefix(message, "vmctl ") && !strings.HasPrefix(message, "vmctl:") { // usage errors already start with the command's name
		message = "vmctl: " + message
	}
	stderr = sanitizeOutput(stderr)
	fmt.Fprintln(stderr, redact.Text(message))
	if e.Hint != "" {
		fmt.Fprintf(stderr, "  %s\n", redact.Text(e.Hint))
	}
	if code, known := exitCodes[e.Code]; known {
		return code
	}
	return exitCodes[api.Failed]
}

// classifyError returns a copy of err as an API error. An invalid spec is a usage error.
func classifyError(err error) api.Error {
	if errors.Is(err, vm.ErrBadSpec) {
		return api.Error{Code: api.Usage, Message: err.Error()}
	}
	return *api.AsError(err)
}
