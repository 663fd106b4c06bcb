package vm

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"vmctl/vm/specs"
)

// ErrMissingPrerequisite means that the host lacks something that the guest needs, such as a
// bridge, a tap, a free port, a disk's file system or KVM. The missing item may appear at any time.
// The error does not mean that the guest, its disks or its checkpoint are damaged.
var ErrMissingPrerequisite = errors.New("this host lacks what the guest needs")

// CheckPrerequisites returns an ErrMissingPrerequisite that lists everything the host lacks for the
// guest, or nil. The guest must not be running on this host.
func (p Platform) CheckPrerequisites(s specs.Spec) error {
	var missing []error
	if s.Accel == specs.AccelKVM && p.KVMDevicePath != "" {
		if err := checkKVM(p.KVMDevicePath); err != nil {
			missing = append(missing, err)
		}
	}
	if s.HasTPM() {
		if err := checkSwtpm(); err != nil {
			missing = append(missing, err)
		}
	}
	for i, nic := range s.NICs {
		var err error
		switch nic.Type {
		case specs.NICBridge:
			err = p.Network.CheckBridge(nic.Bridge)
		case specs.NICTap:
			err = p.Network.CheckTap(s.TapName(i))
		}
		for _, text := range nic.Forward {
			err = errors.Join(err, checkForwardPortFree(text))
		}
		if err != nil {
			missing = append(missing, fmt.Errorf("nic %d: %w", i, err))
		}
	}
	for _, d := range s.Devices {
		if !d.Required {
			continue
		}
		if _, err := p.FindDevice(s.UUID, d); err != nil {
			missing = append(missing, fmt.Errorf("required device %s: %w", d.Name, err))
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrMissingPrerequisite, errors.Join(missing...))
}

// checkKVM fails if the KVM device cannot be opened. The host may load the KVM modules after the
// agent has started.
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

// isKVMInitFailure reports whether QEMU's output shows that KVM could not be initialized, for
// example because another hypervisor is using the CPU.
func isKVMInitFailure(output string) bool {
	return strings.Contains(output, "failed to initialize kvm")
}

// diskError wraps an error from accessing a disk. A missing disk outside the guest's directory is
// an ErrMissingPrerequisite rather than a lost disk, because its file system may be mounted later.
func diskError(r StartRequest, path string, err error) error {
	if errors.Is(err, os.ErrNotExist) && filepath.Dir(path) != r.Layout.DisksDir() {
		return fmt.Errorf("%w: disk: %w", ErrMissingPrerequisite, err)
	}
	return fmt.Errorf("disk: %w", err)
}
