package vm

import (
	"bytes"
	"fmt"
	"os"
	"sync"
)

// InstalledQEMU identifies the QEMU executable that a start would use now, which a package upgrade
// can replace while the agent runs. It is safe for concurrent use.
type InstalledQEMU struct {
	program string

	mu   sync.Mutex
	info os.FileInfo // stat of the executable when id was computed
	id   string
}

// NewInstalledQEMU returns an InstalledQEMU for the executable at the path program.
func NewInstalledQEMU(program string) *InstalledQEMU { return &InstalledQEMU{program: program} }

// DeviceStateCompatFingerprint returns a string that changes whenever this host's ability to load a
// saved device state may have changed. It covers the QEMU executable, the CPU microcode and the
// boot ID, because a reboot may change the kernel or its settings.
func (i *InstalledQEMU) DeviceStateCompatFingerprint() (string, error) {
	id, err := i.programIdentity()
	if err != nil {
		return "", err
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	microcode, _ := os.ReadFile("/sys/devices/system/cpu/cpu0/microcode/version") // absent on a virtualized host
	return fmt.Sprintf("%s-%.8s-%s", id, boot, bytes.TrimSpace(microcode)), nil
}

func (i *InstalledQEMU) programIdentity() (string, error) {
	info, err := os.Stat(i.program)
	if err != nil {
		return "", fmt.Errorf("stat the QEMU executable: %w", err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.info != nil && os.SameFile(info, i.info) && info.ModTime().Equal(i.info.ModTime()) && info.Size() == i.info.Size() {
		return i.id, nil
	}
	id, err := hashQEMUBinary(i.program)
	if err == nil {
		i.info, i.id = info, id
	}
	return id, err
}
