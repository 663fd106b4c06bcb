package vm

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"vmctl/vm/qmp"
)

// rhelDrivers are the block drivers that a user may open for writing in every QEMU of RHEL 9 and 10
// (block_drivers_rw_list in qemu-kvm.spec). QEMU's jobs insert their filters regardless.
var rhelDrivers = []string{
	"qcow2", "raw", "file", "host_device", "nbd", "iscsi", "rbd", "blkdebug", "luks", "null-co", "nvme", "copy-on-read", "throttle", "compress",
}

var driverOption = regexp.MustCompile(`(?:"driver":"|driver=)([\w-]+)`)

// unlistedDriver returns the first driver in block options that RHEL's QEMU refuses, or "".
func unlistedDriver(options string) string {
	for _, match := range driverOption.FindAllStringSubmatch(options, -1) {
		if !slices.Contains(rhelDrivers, match[1]) {
			return match[1]
		}
	}
	return ""
}

// rhelMonitor gives a real QEMU the whitelist of RHEL's.
type rhelMonitor struct{ qmp.Executor }

func (m rhelMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	options, err := json.Marshal(args)
	if err != nil {
		return err
	}

	if driver := unlistedDriver(string(options)); driver != "" {
		return &qmp.Error{Command: command, Class: qmp.ClassGeneric, Description: fmt.Sprintf("Driver '%s' is not whitelisted", driver)}
	}
	return m.Executor.Execute(ctx, command, args, reply)
}

func TestCommandLinesUseRHELsDrivers(t *testing.T) {
	paths, err := filepath.Glob("testdata/cmdline/*")
	must(t, err)

	blockOptions := regexp.MustCompile(`-(?:blockdev|drive)\s+(.*)`)
	checked := 0
	for _, path := range paths {
		line, err := os.ReadFile(path)
		must(t, err)
		for _, match := range blockOptions.FindAllStringSubmatch(string(line), -1) {
			checked++
			if driver := unlistedDriver(match[1]); driver != "" {
				t.Errorf("%s opens the driver %s", path, driver)
			}
		}
	}

	if checked == 0 {
		t.Error("no command line has a disk")
	}
}

func TestRelocationOnRHEL(t *testing.T) {
	b := newDiskFixture(t)
	b.write()
	to := filepath.Join(b.dir, "next.qcow2")
	b.createImage(to, "qcow2")

	_, err := b.relocate(BlockDevice{Monitor: rhelMonitor{b.qemu}, ThrottleID: testThrottleID}, to, "qcow2")
	must(t, err)
	b.checkDisk("after a relocation")
}
