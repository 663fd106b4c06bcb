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

// Interrupted is the exit code of a command that a signal ended, as a shell
// says it.
const Interrupted = 130

// exitCodes is the one place that turns a class of failure into an exit code.
var exitCodes = map[api.Code]int{
	api.Failed:      1,
	api.Usage:       2,
	api.NotFound:    3,
	api.Conflict:    4,
	api.Unreachable: 5,
	api.Unsafe:      6,
}

// Report prints a failure and returns the exit code. A class that is not known
// (a newer agent's) is a failure like any.
func Report(err error, stderr io.Writer) int {
	if err == nil {
		return 0
	}
	if errors.Is(err, context.Canceled) {
		return Interrupted
	}
	e := api.AsError(err)
	if errors.Is(err, vm.ErrBadSpec) {
		e = &api.Error{Code: api.Usage, Message: err.Error()}
	}
	message := e.Message
	if message == "" {
		message = "the command failed, and the agent gave no reason"
	}
	if !strings.HasPrefix(message, "vmctl ") && !strings.HasPrefix(message, "vmctl:") { // wrong usage names the command
		message = "vmctl: " + message
	}
	stderr = Harmless(stderr)
	fmt.Fprintln(stderr, redact.Text(message))
	if e.Hint != "" {
		fmt.Fprintf(stderr, "  %s\n", redact.Text(e.Hint))
	}
	if code, known := exitCodes[e.Code]; known {
		return code
	}
	return exitCodes[api.Failed]
}
