package qmp

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
)

// ErrNotMapped means that a guest address is unmapped or belongs to a different memory region.
var ErrNotMapped = errors.New("it is not at its address")

var addressForm = regexp.MustCompile(`^Host virtual address for 0x[0-9a-f]+ \((.+)\) is 0x([0-9a-f]+)`)

// HostAddress translates a guest physical address to a virtual address in QEMU's process. It fails
// with ErrNotMapped unless the address lies in the named memory region.
func HostAddress(ctx context.Context, c Executor, address int64, region string) (int64, error) {
	found, at, err := Translate(ctx, c, address)
	if err == nil && found != region {
		err = fmt.Errorf("%w: QEMU has %.200q there", ErrNotMapped, found)
	}
	return at, err
}

// TranslateAddress returns the memory region at a guest physical address and the corresponding
// virtual address in QEMU's process.
func Translate(ctx context.Context, c Executor, address int64) (region string, at int64, err error) {
	var said string
	if err := c.Execute(ctx, "human-monitor-command", map[string]any{"command-line": fmt.Sprintf("gpa2hva 0x%x", address)}, &said); err != nil {
		return "", 0, err
	}
	words := addressForm.FindStringSubmatch(said)
	if words == nil {
		return "", 0, fmt.Errorf("%w: QEMU says %.200q", ErrNotMapped, said)
	}
	at, err = strconv.ParseInt(words[2], 16, 64)
	return words[1], at, err
}
