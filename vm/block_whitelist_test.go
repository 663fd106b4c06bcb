package vm

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"vmctl/vm/qmp/qmptest"
)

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
			if driver := qmptest.UnlistedOnRHEL(match[1]); driver != "" {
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

	_, err := b.relocate(BlockDevice{Monitor: qmptest.RHELMonitor{Executor: b.qemu}, ThrottleID: testThrottleID}, to, "qcow2")
	must(t, err)
	b.checkDisk("after a relocation")
}
