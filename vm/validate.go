package vm

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"os"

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
	checkFile(f, "kernel", s.Kernel)
	checkFile(f, "initrd", s.Initrd)
	for _, d := range s.CDROMs {
		if _, err := checkISO(d.Image); d.Image != "" && err != nil {
			f.Add("cdrom: %v", err)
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
		checkFile(f, fmt.Sprintf("disk %q: image", d.Name), d.Image)
		if disk.IsHostDevice(d.Path) {
			if err := cmp.Or(disk.CheckDeviceName(d.Path), disk.CheckDeviceUnused(d.Path)); err != nil {
				f.Add("disk %q: path: %v", d.Name, err)
			} else if d.Format != specs.FormatRaw {
				f.Add("disk %q: a block device must have the format raw", d.Name)
			}
			continue
		}
		magic := checkFile(f, fmt.Sprintf("disk %q: path", d.Name), d.Path)
		// A qcow2 image opened as raw shows the guest garbage. A raw image opened as qcow2 would
		// let the guest write a header that refers to a host file.
		if isQcow2 := bytes.Equal(magic, []byte("QFI\xfb")); magic != nil && d.Format != "" && isQcow2 != (d.Format == specs.FormatQcow2) {
			f.Add("disk %q: path %q is not in format %s", d.Name, d.Path, d.Format)
		}
	}
}

// checkFile adds a problem unless path is a readable, non-empty regular file, and returns up to
// four of its first bytes.
func checkFile(f *specs.Problems, field, path string) []byte {
	if path == "" {
		return nil
	}
	// Stat first, because opening a FIFO would block.
	info, err := os.Stat(path)
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%q is not a file", path)
	}
	if err != nil {
		f.Add("%s: %v", field, err)
		return nil
	}
	file, err := os.Open(path)
	if err != nil {
		f.Add("%s: %v", field, err)
		return nil
	}
	defer file.Close()
	magic := make([]byte, 4)
	n, err := io.ReadFull(file, magic)
	if err != nil && n == 0 {
		f.Add("%s: %q is empty", field, path)
		return nil
	}
	return magic[:n]
}
