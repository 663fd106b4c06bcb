//go:build !amd64

package ptrace

import "errors"

// ReplaceFD is implemented for x86-64 hosts only.
func ReplaceFD(pid, fd, replacement int) error { return errors.ErrUnsupported }
