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

// TestDirectoryIsNoFile: who names the directory of a disk must not be told to remove it.
func TestDirectoryIsNoFile(t *testing.T) {
	dir := t.TempDir()
	_, err := repository.Create(dir, "")
	if said := api.AsError(exportsExplain("export web", dir, err)); said.Code != api.Usage || !strings.Contains(said.Message, "is a directory") || strings.Contains(said.Hint, "emove") {
		t.Errorf("%+v", said)
	}
}

// TestWhyNoFileWasMade: room is of no use where a file may not be so large.
func TestWhyNoFileWasMade(t *testing.T) {
	for errno, want := range map[unix.Errno]string{unix.EFBIG: "no file that large", unix.ENOSPC: "has no room"} {
		if err := exportsExplain("export web", "/mnt/usb/web", fmt.Errorf("%w for it: %w", repository.ErrFull, errno)); !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", errno, err)
		}
	}
}

// TestLeftBehind: who takes a guest to another hypervisor hears what it lacks there.
func TestLeftBehind(t *testing.T) {
	yes := true
	for want, spec := range map[string]vm.Spec{"TPM": {TPM: &yes}, "UEFI": {Firmware: "uefi"}, "--kernel": {Kernel: "vmlinuz"}} {
		if said := leftBehind(spec); len(said) != 1 || !strings.Contains(said[0], want) {
			t.Errorf("%s: %q", want, said)
		}
	}
}
