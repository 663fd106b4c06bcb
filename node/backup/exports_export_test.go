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
func TestDirectoryIsNoFile(t *testing.T) {
	dir := t.TempDir()
	_, err := repository.Create(dir, "")
	if said := api.AsError(exportsExplain("export web", dir, err)); said.Code != api.Usage || !strings.Contains(said.Message, "is a directory") || strings.Contains(said.Hint, "emove") {
		t.Errorf("%+v", said)
	}
}

// TestExportFileTooLarge checks that a file size limit is not reported as a lack of free space.
func TestWhyNoFileWasMade(t *testing.T) {
	for errno, want := range map[unix.Errno]string{unix.EFBIG: "no file that large", unix.ENOSPC: "has no room"} {
		if err := exportsExplain("export web", "/mnt/usb/web", fmt.Errorf("%w for it: %w", repository.ErrFull, errno)); !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", errno, err)
		}
	}
}

// TestPortabilityWarnings checks that an export warns about settings that another hypervisor will
// not get.
func TestLeftBehind(t *testing.T) {
	yes := true
	for want, spec := range map[string]vm.Spec{"TPM": {TPM: &yes}, "UEFI": {Firmware: "uefi"}, "--kernel": {Kernel: "vmlinuz"}} {
		if said := leftBehind(spec); len(said) != 1 || !strings.Contains(said[0], want) {
			t.Errorf("%s: %q", want, said)
		}
	}
}
