package vm

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// ErrLacks: this host lacks something that the guest needs and that is not the guest's
// own: a bridge, a tap, a free port, the place of a disk, KVM. It may come at any time, so
// it says nothing against the guest, its disks or its checkpoint.
var ErrLacks = errors.New("this host lacks what the guest needs")

// Lacks says what that is; nil: nothing. The guest must not run here.
func (p Platform) Lacks(s Spec) error {
	var lacks []error
	if s.Accel == AccelKVM && p.KVM != "" {
		if err := checkKVM(p.KVM); err != nil {
			lacks = append(lacks, err)
		}
	}
	if s.HasTPM() {
		if err := TpmCheck(); err != nil {
			lacks = append(lacks, err)
		}
	}
	for i, nic := range s.NICs {
		var err error
		switch nic.Type {
		case NICBridge:
			err = p.Network.CheckBridge(nic.Bridge)
		case NICTap:
			err = p.Network.CheckTap(s.TapName(i))
		}
		for _, text := range nic.Forward {
			err = errors.Join(err, Check(text))
		}
		if err != nil {
			lacks = append(lacks, fmt.Errorf("nic %d: %w", i, err))
		}
	}
	if len(lacks) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrLacks, errors.Join(lacks...))
}

// checkKVM says whether KVM is there. The host may load its modules after this agent has
// started.
func checkKVM(device string) error {
	file, err := os.OpenFile(device, os.O_RDWR, 0)
	if err == nil {
		err = file.Close()
	}
	if err != nil {
		return fmt.Errorf("KVM is not available: %w", err)
	}
	return nil
}

// KVMRefuses says whether QEMU did not start because KVM would not run a guest at that
// moment, as while another hypervisor has the processor. output is what QEMU wrote.
func KVMRefuses(output string) bool { return strings.Contains(output, "failed to initialize kvm") }

// diskError tells a disk outside of the guest's directory, whose file system may come
// later, from one that is lost.
func diskError(r Request, path string, err error) error {
	if errors.Is(err, os.ErrNotExist) && filepath.Dir(path) != r.Layout.Disks() {
		return fmt.Errorf("%w: disk: %w", ErrLacks, err)
	}
	return fmt.Errorf("disk: %w", err)
}
