package qmp

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
)

// ErrNotMapped means that a guest address is unmapped or belongs to a different memory region.
var ErrNotMapped = errors.New("the memory is not mapped at the expected guest address")

var gpa2hvaPattern = regexp.MustCompile(`^Host virtual address for 0x[0-9a-f]+ \((.+)\) is 0x([0-9a-f]+)`)

// HostAddressInRegion translates a guest physical address to a virtual address in QEMU's process.
// It fails with ErrNotMapped unless the address lies in the named memory region.
func HostAddressInRegion(ctx context.Context, c Executor, guestAddress int64, region string) (int64, error) {
	found, hostAddress, err := TranslateGuestPhysAddress(ctx, c, guestAddress)
	if err == nil && found != region {
		err = fmt.Errorf("%w: QEMU has %.200q there", ErrNotMapped, found)
	}
	return hostAddress, err
}

// TranslateGuestPhysAddress returns the memory region at a guest physical address and the
// corresponding virtual address in QEMU's process.
func TranslateGuestPhysAddress(ctx context.Context, c Executor, guestAddress int64) (region string, hostAddress int64, err error) {
	var output string
	if err := c.Execute(ctx, "human-monitor-command", map[string]any{"command-line": fmt.Sprintf("gpa2hva 0x%x", guestAddress)}, &output); err != nil {
		return "", 0, err
	}
	match := gpa2hvaPattern.FindStringSubmatch(output)
	if match == nil {
		return "", 0, fmt.Errorf("%w: QEMU says %.200q", ErrNotMapped, output)
	}
	hostAddress, err = strconv.ParseInt(match[2], 16, 64)
	return match[1], hostAddress, err
}
