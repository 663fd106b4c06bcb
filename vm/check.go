package vm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Validate checks a complete spec (see Spec.WithDefaults), including the files that it names, against
// the host that will run it. The error is a *specs.SpecError that lists every problem.
func Validate(s specs.Spec, h Host) error {
	f := s.Problems(h)
	checkFiles(s, &f)
	return f.Err(s.Name)
}

// checkFiles checks the files on this host that the spec names.
func checkFiles(s specs.Spec, f *specs.Problems) {
	checkFile(f, "kernel", "kernel", s.Kernel)
	checkFile(f, "initrd", "initrd", s.Initrd)
	for _, d := range s.CDROMs {
		if _, err := CheckISO(d.Image); d.Image != "" && err != nil {
			f.AddAt("cdroms.image", "cdrom: %v", err)
		}
	}
	// A flash disk with its own image or path needs no firmware on the host.
	if flash, _ := s.FirmwareDisk(); flash == (specs.Disk{Name: specs.BusFirmware, Bus: specs.BusFirmware, Format: specs.FormatRaw}) {
		if _, err := findUEFI(firmwareDescriptorDirs, s.HasSecureBoot()); err != nil {
			f.Add("firmware: %v", err)
		}
	}
	if err := checkSwtpm(); s.HasTPM() && err != nil {
		f.Add("tpm: %v", err)
	}
	for _, d := range s.Disks {
		checkFile(f, "disks.image", fmt.Sprintf("disk %q: image", d.Name), d.Image)
		if disk.IsHostDevice(d.Path) {
			if err := cmp.Or(disk.CheckDeviceName(d.Path), disk.CheckDeviceUnused(d.Path)); err != nil {
				f.Add("disk %q: path: %v", d.Name, err)
			} else if d.Format != specs.FormatRaw {
				f.Add("disk %q: a block device must have the format raw", d.Name)
			}
			continue
		}
		magic := checkFile(f, "disks.path", fmt.Sprintf("disk %q: path", d.Name), d.Path)
		// A qcow2 image opened as raw shows the guest garbage. A raw image opened as qcow2 would
		// let the guest write a header that refers to a host file.
		if isQcow2 := bytes.Equal(magic, []byte("QFI\xfb")); magic != nil && d.Format != "" && isQcow2 != (d.Format == specs.FormatQcow2) {
			f.Add("disk %q: path %q is not in format %s", d.Name, d.Path, d.Format)
		}
	}
}

// checkFile adds a problem unless path is a readable, non-empty regular file, and returns up to
// four of its first bytes.
func checkFile(f *specs.Problems, field, what, path string) []byte {
	if path == "" {
		return nil
	}
	// Stat first, because opening a FIFO would block.
	info, err := os.Stat(path)
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%q is not a file", path)
	}
	if err != nil {
		f.AddAt(field, "%s: %v", what, err)
		return nil
	}
	file, err := os.Open(path)
	if err != nil {
		f.AddAt(field, "%s: %v", what, err)
		return nil
	}
	defer file.Close()
	magic := make([]byte, 4)
	n, err := io.ReadFull(file, magic)
	if err != nil && n == 0 {
		f.AddAt(field, "%s: %q is empty", what, path)
		return nil
	}
	return magic[:n]
}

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
		err = errors.Join(err, p.checkCanFilter(s, i))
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

// checkForwardPortFree parses a port forward and fails if its host port cannot be bound.
func checkForwardPortFree(text string) error {
	f, err := specs.ParsePortForward(text)
	if err != nil {
		return err
	}
	var bindErr error
	if f.Protocol == "udp" {
		conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(f.Host))
		if bindErr = err; err == nil {
			bindErr = conn.Close()
		}
	} else {
		listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(netip.AddrPort(f.Host)))
		if bindErr = err; err == nil {
			bindErr = listener.Close()
		}
	}
	if bindErr != nil {
		return fmt.Errorf("port %s %v of the host cannot be forwarded: %w", f.Protocol, f.Host, bindErr)
	}
	return nil
}
