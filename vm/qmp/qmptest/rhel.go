package qmptest

import (
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"

	"vmctl/vm/qmp"
)

// rhelDrivers are the block drivers that a user may open for writing in every QEMU of RHEL 9 and 10
// (block_drivers_rw_list in qemu-kvm.spec). QEMU's jobs insert their filters regardless.
var rhelDrivers = []string{
	"qcow2", "raw", "file", "host_device", "nbd", "iscsi", "rbd", "blkdebug", "luks", "null-co", "nvme", "copy-on-read", "throttle", "compress",
}

var driverOption = regexp.MustCompile(`(?:"driver":"|driver=)([\w-]+)`)

// UnlistedOnRHEL returns the first driver in block options that RHEL's QEMU refuses, or "".
func UnlistedOnRHEL(options string) string {
	for _, match := range driverOption.FindAllStringSubmatch(options, -1) {
		if !slices.Contains(rhelDrivers, match[1]) {
			return match[1]
		}
	}
	return ""
}

// RHELMonitor gives a real QEMU the whitelist of RHEL's.
type RHELMonitor struct{ qmp.Executor }

// Execute refuses a command that names an unlisted driver, and passes on any other.
func (m RHELMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	options, err := json.Marshal(args)
	if err != nil {
		return err
	}

	if driver := UnlistedOnRHEL(string(options)); driver != "" {
		return &qmp.Error{Command: command, Class: qmp.ClassGeneric, Description: fmt.Sprintf("Driver '%s' is not whitelisted", driver)}
	}
	return m.Executor.Execute(ctx, command, args, reply)
}
