package vm

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/network"
)

var (
	diskNamePattern      = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,19}$`)
	interfaceNamePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,14}$`)
)

func (s Spec) checkDisks(f *problemList) {
	if len(s.Disks) > maxDisks {
		f.add("%d disks: at most %d", len(s.Disks), maxDisks)
	}
	names, paths := map[string]bool{}, map[string]bool{}
	for i, d := range s.Disks {
		// The name is the disk's file name and its serial number, of which a guest sees only 20
		// characters.
		if !diskNamePattern.MatchString(d.Name) {
			f.add("disk %d: name %q: use 1 to 20 of a-z, 0-9 and '-'", i, d.Name)
		} else if names[d.Name] {
			f.add("disk %q is listed twice", d.Name)
		}
		names[d.Name] = true
		if d.Path != "" && paths[d.Path] {
			f.add("disk %q: another disk already uses path %q", d.Name, d.Path)
		}
		paths[d.Path] = true
		d.check(f)
	}
}

func (d Disk) check(f *problemList) {
	switch {
	case d.Format == "" && d.Path != "":
		f.add("disk %q: say the format of %s, which is raw or qcow2", d.Name, d.Path)
	case d.Format != FormatRaw && d.Format != FormatQcow2:
		f.add("disk %q: format %q: use raw or qcow2", d.Name, d.Format)
	}
	checkPath(f, fmt.Sprintf("disk %q: image", d.Name), d.Image)
	checkPath(f, fmt.Sprintf("disk %q: path", d.Name), d.Path)
	for _, pool := range []string{d.Pool, d.ReplicaPool} {
		if err := CheckPoolName(pool); pool != "" && err != nil {
			f.add("disk %q: pool %q: %v", d.Name, pool, err)
		}
	}
	if d.Path != "" && d.Pool != "" {
		f.add("disk %q: path names an existing disk, which is in no pool; only its replica can be, with replica-pool", d.Name)
	}
	switch {
	case d.Path != "" && (d.Image != "" || d.Size != 0 || d.Preallocate):
		f.add("disk %q: path names an existing disk; leave out image, size and preallocate", d.Name)
	case d.Path == "" && d.Image == "" && d.Size == 0 && d.Bus != BusFirmware:
		f.add("disk %q: give a size, an image or a path", d.Name)
	case d.Size > 0 && d.Size < MiB:
		f.add("disk %q: size %v is less than 1M; give a unit, such as 10G", d.Name, d.Size)
	case d.Size != 0 && (d.Size < MiB || d.Size%512 != 0 || d.Size > PiB):
		f.add("disk %q: size %v: use at least 1M, a multiple of 512 bytes", d.Name, d.Size)
	}
}

func (s Spec) checkNICs(f *problemList) {
	if len(s.NICs) > maxNICs {
		f.add("%d nics: at most %d", len(s.NICs), maxNICs)
	}
	macs, taps, ports := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for i, n := range s.NICs {
		mac, err := net.ParseMAC(n.MAC)
		switch {
		case err != nil || len(mac) != 6 || mac.String() != strings.ToLower(n.MAC):
			f.add("nic %d: mac %q is not of the form 52:54:00:12:34:56", i, n.MAC)
		case mac[0]&1 != 0 || bytes.Equal(mac, make([]byte, 6)):
			f.add("nic %d: mac %q is not a valid unicast address; use one such as 52:54:00:12:34:56", i, n.MAC)
		case macs[mac.String()]:
			f.add("nic %d: another nic already uses mac %q", i, n.MAC)
		default:
			macs[mac.String()] = true
		}
		n.check(f, i)
		if n.Tap != "" && taps[n.Tap] {
			f.add("nic %d: another nic already uses tap %q", i, n.Tap)
		}
		taps[n.Tap] = true
		for _, text := range n.Forward {
			port, err := parsePortForward(text)
			if err != nil {
				f.add("nic %d: %v", i, err)
				continue
			}
			host := fmt.Sprintf("%s %v", port.Protocol, port.Host)
			if ports[host] {
				f.add("nic %d: forward %q: this host port is forwarded twice", i, text)
			}
			ports[host] = true
		}
	}
}

func (n NIC) check(f *problemList, i int) {
	if err := cmp.Or(network.CheckPrivateNetwork(n.Network, n.Bridge), n.TrafficRules().Validate(n.Type == NICBridge)); err != nil {
		f.add("nic %d: %v", i, err)
		return
	}
	needs := map[string]bool{"bridge": n.Type == NICBridge, "tap": n.Type == NICTap}
	switch n.Type {
	case NICUser, NICBridge, NICTap:
	default:
		f.add("nic %d: type %q: use user, bridge or tap", i, n.Type)
		return
	}
	for _, link := range []struct{ field, name string }{{"bridge", n.Bridge}, {"tap", n.Tap}} {
		switch {
		case needs[link.field] && link.name == "":
			f.add("nic %d: type %s needs %s: the name of an interface of the host", i, n.Type, link.field)
		case !needs[link.field] && link.name != "":
			f.add("nic %d: type %s takes no %s", i, n.Type, link.field)
		case link.name != "" && !interfaceNamePattern.MatchString(link.name):
			f.add("nic %d: %s %q is not the name of an interface", i, link.field, link.name)
		}
	}
	if len(n.Forward) > 0 && n.Type != NICUser {
		f.add("nic %d: forward is for type user; on a %s the guest has its own address", i, n.Type)
	}
}

// checkFiles checks the files on this host that the spec names.
func (s Spec) checkFiles(f *problemList) {
	checkFile(f, "kernel", s.Kernel)
	checkFile(f, "initrd", s.Initrd)
	for _, d := range s.CDROMs {
		if _, err := checkISO(d.Image); d.Image != "" && err != nil {
			f.add("cdrom: %v", err)
		}
	}
	if i := s.firstDiskOn(BusFirmware); i >= 0 && s.Disks[i] == (Disk{Name: BusFirmware, Bus: BusFirmware, Format: FormatRaw}) { // a flash disk with its own image or path needs no firmware on the host
		if _, err := findUEFI(firmwareDescriptorDirs, isTrue(s.SecureBoot)); err != nil {
			f.add("firmware: %v", err)
		}
	}
	if err := checkSwtpm(); s.HasTPM() && err != nil {
		f.add("tpm: %v", err)
	}
	for _, d := range s.Disks {
		checkFile(f, fmt.Sprintf("disk %q: image", d.Name), d.Image)
		if disk.IsHostDevice(d.Path) {
			if err := cmp.Or(disk.CheckDeviceName(d.Path), disk.CheckDeviceUnused(d.Path)); err != nil {
				f.add("disk %q: path: %v", d.Name, err)
			} else if d.Format != FormatRaw {
				f.add("disk %q: a block device must have the format raw", d.Name)
			}
			continue
		}
		magic := checkFile(f, fmt.Sprintf("disk %q: path", d.Name), d.Path)
		// A qcow2 image opened as raw shows the guest garbage. A raw image opened as qcow2 would
		// let the guest write a header that refers to a host file.
		if isQcow2 := bytes.Equal(magic, []byte("QFI\xfb")); magic != nil && d.Format != "" && isQcow2 != (d.Format == FormatQcow2) {
			f.add("disk %q: path %q is not in format %s", d.Name, d.Path, d.Format)
		}
	}
}

// checkFile adds a problem unless path is a readable, non-empty regular file, and returns up to
// four of its first bytes.
func checkFile(f *problemList, field, path string) []byte {
	if path == "" {
		return nil
	}
	// Stat first, because opening a FIFO would block.
	info, err := os.Stat(path)
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%q is not a file", path)
	}
	if err != nil {
		f.add("%s: %v", field, err)
		return nil
	}
	file, err := os.Open(path)
	if err != nil {
		f.add("%s: %v", field, err)
		return nil
	}
	defer file.Close()
	magic := make([]byte, 4)
	n, err := io.ReadFull(file, magic)
	if err != nil && n == 0 {
		f.add("%s: %q is empty", field, path)
		return nil
	}
	return magic[:n]
}
