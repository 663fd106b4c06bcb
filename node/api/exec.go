package api

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"strings"
	"time"
)

// The limits on a program's input and command line keep a request small enough for the audit log to read it.
const (
	MaxExecStdin   = 64 << 10
	maxExecCommand = 32 << 10
)

// DefaultExecTimeout is how long the agent waits for a program in a guest.
const DefaultExecTimeout = 10 * time.Minute

const maxExecTimeout = 24 * time.Hour

// ExecOptions describes a program to run in a guest.
type ExecOptions struct {
	Command        []string `json:"command"` // the program and its arguments; no shell reads them
	StdinBase64    string   `json:"stdin_base64,omitempty"`
	TimeoutSeconds float64  `json:"timeout_seconds,omitempty"` // 0 means DefaultExecTimeout
}

// Stdin returns the program's input.
func (o ExecOptions) Stdin() ([]byte, error) {
	stdin, err := base64.StdEncoding.DecodeString(o.StdinBase64)
	if err != nil {
		return nil, Errorf(Usage, "stdin_base64: %v", err)
	}
	if len(o.StdinBase64) > base64.StdEncoding.EncodedLen(MaxExecStdin) || len(stdin) > MaxExecStdin {
		return nil, Errorf(Usage, "the input is larger than %d KiB", MaxExecStdin>>10).WithHint("Copy larger files with `vmctl vm ssh`.")
	}
	return stdin, nil
}

// Check validates the command and the timeout.
func (o ExecOptions) Check() error {
	encoded, _ := json.Marshal(o.Command) // strings can always be encoded
	switch {
	case len(o.Command) == 0 || o.Command[0] == "":
		return Errorf(Usage, "the command is empty")
	case len(encoded) > maxExecCommand:
		return Errorf(Usage, "the command is longer than %d KiB", maxExecCommand>>10).WithHint("Pass a script as the input of a shell.")
	case strings.ContainsRune(strings.Join(o.Command, ""), 0):
		return Errorf(Usage, "the command contains a NUL character")
	case o.TimeoutSeconds < 0 || o.TimeoutSeconds > maxExecTimeout.Seconds():
		return Errorf(Usage, "a timeout of %v s: use at most a day, and not less than 0", o.TimeoutSeconds)
	}
	return nil
}

// ExecResult is the outcome of a program that has ended in a guest.
type ExecResult struct {
	// ExitCode is 128 plus the signal's number if a signal has ended the program, as in a shell.
	ExitCode     int64  `json:"exit_code"`
	StdoutBase64 string `json:"stdout_base64"`
	StderrBase64 string `json:"stderr_base64"`
	Truncated    bool   `json:"truncated"` // the guest agent has dropped the end of the output
}

func (b *Backend) exec(r request, options ExecOptions) (ExecResult, error) {
	return b.Exec(r.Context(), r.guest(), options)
}

// Exec runs a program in a guest through its guest agent, and waits for its end.
func (c *Client) Exec(ctx context.Context, guestName string, options ExecOptions) (out ExecResult, err error) {
	err = c.callVM(ctx, http.MethodPost, "vms", guestName, "/exec", options, &out)
	return out, err
}
