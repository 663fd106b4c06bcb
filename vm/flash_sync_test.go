package vm

import (
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// TestCommitOfAUEFIVariableIsDurable has no agent that could sync the image.
func TestCommitOfAUEFIVariableIsDurable(t *testing.T) {
	needtest.That(t, CheckUEFIInstalled(false) == nil, "the package ovmf")
	p := realPlatform(t)
	r := testRequest(t, func(s *specs.Spec) {
		s.Memory = 128 * specs.MiB
		s.Firmware = specs.FirmwareUEFI
	})
	needtest.That(t, !r.Host.capabilities().LacksFlushFilter, "a QEMU with blklogwrites")
	needtest.That(t, !disk.IsInMemory(r.Layout.State), "a temporary directory on a drive")
	r.Options.Paused = true
	m := mustStart(t, p, r)

	d, _ := r.Spec.FirmwareDisk()
	image, err := os.Open(r.Layout.DiskFile(d, false).Path)
	must(t, err)
	defer image.Close()

	isCached := func(file *os.File) bool {
		var cache unix.Cachestat_t
		err := unix.Cachestat(uint(file.Fd()), &unix.CachestatRange{}, &cache, 0)
		needtest.That(t, err == nil, "cachestat, of Linux 6.5")
		return cache.Dirty+cache.Writeback > 0
	}
	write := func(arguments string) {
		must(t, BlockDevice{Monitor: m.monitor}.executeHMP(t.Context(), `qemu-io -d /machine/system.flash0 "write -q `+arguments+`"`))
	}

	for _, step := range []struct {
		write    string
		isCommit bool
	}{
		{"-P 0xff 0 512k", false}, // as when QEMU writes its copy back
		{"-P 0xff 64k 512", true}, // the first write to a sector
		{"-P 0x7f 64k 512", false},
		{"-P 0x3f 64k 512", true},
	} {
		write(step.write)
		if step.isCommit && isCached(image) {
			t.Errorf("pages are only in the cache after write %s", step.write)
		}
	}

	moved, err := os.Create(image.Name() + ".moved")
	must(t, err)
	defer moved.Close()
	_, err = moved.WriteString("variables")
	must(t, err)
	must(t, r.Layout.LinkFlashImage(moved.Name()))
	write("-P 0x1f 64k 512")
	if isCached(moved) {
		t.Error("the guard has not followed the image to another file")
	}
}
