package uffd

import (
	"errors"
	"fmt"
	"runtime"
)

// Inject is implemented for x86-64 hosts only.
func Inject(pid, pidfd int, mode Mode) (fd int, err error) {
	return -1, fmt.Errorf("create a userfaultfd in QEMU on %s: %w", runtime.GOARCH, errors.ErrUnsupported)
}
