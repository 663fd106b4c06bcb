package vm

import (
	"errors"
	"fmt"
	"strings"
)

// Errors of guest operations. Test for them with errors.Is.
var (
	// ErrBadSpec means that the user must correct the spec.
	ErrBadSpec = errors.New("bad spec")
	// ErrInUse means that a disk, tap or name belongs to another guest.
	ErrInUse = errors.New("in use")
	// ErrExists means that the guest's files already exist on this host.
	ErrExists = errors.New("exists already")
	// ErrNotFound means that the guest has no files on this host.
	ErrNotFound = errors.New("no such guest here")
	// ErrRunning means that the operation needs a stopped guest.
	ErrRunning = errors.New("guest is running")
	// ErrStopped means that the operation needs a running guest.
	ErrStopped = errors.New("guest is not running")
	// errLaunch means that QEMU failed to start. The wrapping error includes QEMU's message.
	errLaunch = errors.New("QEMU did not start")
	// ErrNoSpace means that the host lacks free memory or disk space.
	ErrNoSpace = errors.New("not enough free space")
)

// SpecError lists all problems found in a spec. It matches ErrBadSpec.
type SpecError struct {
	Name     string // the guest's name, if known
	Problems []string
}

// Error formats a single problem on one line, and several problems on one line each.
func (e *SpecError) Error() string {
	head := "bad spec"
	if e.Name != "" {
		head = fmt.Sprintf("bad spec of %q", e.Name)
	}
	if len(e.Problems) == 1 {
		return head + ": " + e.Problems[0]
	}
	return head + ":\n  " + strings.Join(e.Problems, "\n  ")
}

// Is reports whether target is ErrBadSpec.
func (e *SpecError) Is(target error) bool { return target == ErrBadSpec }
