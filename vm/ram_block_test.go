package vm

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// busyFlashMonitor answers as QEMU does while the guest writes to its flash.
type busyFlashMonitor struct{ qmp.Executor }

func (m busyFlashMonitor) Execute(ctx context.Context, command string, arguments, result any) error {
	if strings.Contains(fmt.Sprint(arguments), "gpa2hva") {
		*result.(*string) = "Memory at address 0xffc00000 is not RAM"
		return nil
	}
	return m.Executor.Execute(ctx, command, arguments, result)
}

func TestUEFIGuestIsSavedBeforeItsFirmwareHasRun(t *testing.T) {
	needtest.That(t, CheckUEFIInstalled(false) == nil, "the package ovmf")
	p := realPlatform(t)
	r := testRequest(t, func(s *specs.Spec) {
		s.Memory = 256 * specs.MiB
		s.Firmware = specs.FirmwareUEFI
		s.Display = specs.DisplayVNC
	})
	r.Options.Paused = true
	m := mustStart(t, p, r)

	err := m.RefreshVRAMCopy(t.Context(), r.Layout.RAMPath(), func(int64) {})
	if err != nil {
		t.Error(err)
	}

	idle, err := openFlash(t.Context(), m.monitor, m.guard.QEMUPID())
	must(t, err)
	defer idle.Close()
	busy, err := openFlash(t.Context(), busyFlashMonitor{m.monitor}, m.guard.QEMUPID())
	must(t, err)
	defer busy.Close()
	if busy.address != idle.address {
		t.Errorf("the flash is at %#x, but at %#x while the guest writes to it", idle.address, busy.address)
	}
}
