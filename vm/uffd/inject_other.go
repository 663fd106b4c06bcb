//go:build !amd64

package uffd

import (
	"errors"
	"fmt"
	"runtime"
)

// InjectIntoProcess is implemented for x86-64 hosts only.
func InjectIntoProcess(pid, pidfd int, mode WriteFaultMode) (fd int, err error) {
	return -1, fmt.Errorf("create a userfaultfd in QEMU on %s: %w", runtime.GOARCH, errors.ErrUnsupported)
}
