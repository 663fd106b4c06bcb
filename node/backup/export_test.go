package backup

import (
	"fmt"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// TestExportToDirectory checks that a user who names a directory is not advised to remove it.
func TestExportToDirectory(t *testing.T) {
	dir := t.TempDir()
	_, err := repository.CreateArchive(dir, "")
	if got := api.AsError(fileError("export web", dir, err)); got.Code != api.Usage || !strings.Contains(got.Message, "is a directory") || strings.Contains(got.Hint, "emove") {
		t.Errorf("%+v", got)
	}
}

// TestExportFileTooLarge checks that a file size limit is not reported as a lack of free space.
func TestExportFileTooLarge(t *testing.T) {
	for errno, want := range map[unix.Errno]string{unix.EFBIG: "too large for the file system", unix.ENOSPC: "not enough free space on the file system"} {
		if err := fileError("export web", "/mnt/usb/web", fmt.Errorf("%w for it: %w", repository.ErrFull, errno)); !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", errno, err)
		}
	}
}

// TestPortabilityWarnings checks that an export warns about settings that another hypervisor will
// not get.
func TestPortabilityWarnings(t *testing.T) {
	yes := true
	for want, spec := range map[string]vm.Spec{"TPM": {TPM: &yes}, "UEFI": {Firmware: "uefi"}, "--kernel": {Kernel: "vmlinuz"}} {
		if got := portabilityWarnings(spec); len(got) != 1 || !strings.Contains(got[0], want) {
			t.Errorf("%s: %q", want, got)
		}
	}
}
