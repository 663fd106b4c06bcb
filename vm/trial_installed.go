package vm

import (
	"bytes"
	"fmt"
	"os"
	"sync"
)

// Installed is the QEMU that would be started at present: an upgrade exchanges it
// under a running agent. Safe for concurrent use.
type Installed struct {
	program string

	mu   sync.Mutex
	info os.FileInfo // of the program that id is of
	id   string
}

// NewInstalled is the QEMU at a path.
func NewInstalled(program string) *Installed { return &Installed{program: program} }

// Identity changes with anything that decides which states load here: QEMU's program, the kernel
// with its settings, and the CPU's microcode.
func (i *Installed) Identity() (string, error) {
	id, err := i.programIdentity()
	if err != nil {
		return "", err
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	microcode, _ := os.ReadFile("/sys/devices/system/cpu/cpu0/microcode/version") // absent in a virtual host
	return fmt.Sprintf("%s-%.8s-%s", id, boot, bytes.TrimSpace(microcode)), nil
}

func (i *Installed) programIdentity() (string, error) {
	info, err := os.Stat(i.program)
	if err != nil {
		return "", fmt.Errorf("look at QEMU's program: %w", err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.info != nil && os.SameFile(info, i.info) && info.ModTime().Equal(i.info.ModTime()) && info.Size() == i.info.Size() {
		return i.id, nil
	}
	id, err := Identity(i.program)
	if err == nil {
		i.info, i.id = info, id
	}
	return id, err
}
