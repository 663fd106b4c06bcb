package vm

import "errors"

// Errors of guest operations. Test for them with errors.Is.
var (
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
