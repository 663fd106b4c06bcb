package vm

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"

	"golang.org/x/sys/unix"

	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// Host describes the resources and programs that this host provides to guests.
type Host struct {
	// Accel is the accelerator that is known to work here: kvm or tcg. Empty means tcg.
	Accel string
	// CPUs and Memory limit the size of a single guest. Zero means unknown.
	CPUs   int
	Memory specs.Size
	// PhysBits is the CPU's physical address width. Zero means unknown.
	PhysBits int
	// Capabilities queries what the local QEMU supports; nil means unknown. PeerCapabilities holds the
	// capabilities of the guest's partner, which matter for protected guests.
	Capabilities     *host.QEMUProber
	PeerCapabilities specs.QEMUCapabilities
	// HasPeer is set if the guest has a partner, even if the partner's capabilities are unknown.
	HasPeer bool
	// OtherCapabilities holds those of the remaining hosts of a cluster, which a default CPU model must suit too.
	OtherCapabilities []specs.QEMUCapabilities

	QEMU     string // path of qemu-system-x86_64
	QEMUImg  string // path of qemu-img
	Firmware string // path of SeaBIOS, 256 KiB
	// VGAROM is the path of the VGA's option ROM, or "" if none was found.
	VGAROM string
}

var biosPaths = []string{
	"/usr/share/seabios/bios-256k.bin",
	"/usr/share/qemu/bios-256k.bin",
	"/usr/share/qemu-kvm/bios-256k.bin",
}

var vgaROMPaths = []string{
	"/usr/share/seabios/vgabios-stdvga.bin",
	"/usr/share/seavgabios/vgabios-stdvga.bin",
	"/usr/share/qemu/vgabios-stdvga.bin",
	"/usr/share/qemu-kvm/vgabios-stdvga.bin",
}

// firstFile returns the first of paths that is a regular file, or "" if there is none.
func firstFile(paths []string) string {
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return path
		}
	}
	return ""
}

// bundledFirmware returns a file that was installed with QEMU, as by a build from source or by Nix, or "" if there is none.
func bundledFirmware(qemu, name string) string {
	program, err := filepath.EvalSymlinks(qemu)
	if qemu == "" || err != nil {
		return ""
	}
	return firstFile([]string{filepath.Join(filepath.Dir(program), "../share/qemu", name)})
}

// ProbeHost locates QEMU and the firmware and reads the host's CPU count and memory size. accel is
// the accelerator that the caller has found to work. The error lists everything that is missing;
// the Host is still filled in as far as possible.
func ProbeHost(accel string) (Host, error) {
	h := Host{Accel: accel, CPUs: runtime.NumCPU(), PhysBits: host.PhysBits()}
	var missing []error
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		missing = append(missing, fmt.Errorf("read the host's memory: %w", err))
	} else {
		h.Memory = specs.Size(info.Totalram) * specs.Size(info.Unit)
	}
	for _, program := range []struct {
		names []string
		path  *string
		hint  string
	}{
		{[]string{"qemu-system-x86_64", "/usr/libexec/qemu-kvm"}, &h.QEMU, "qemu-system-x86"},
		{[]string{"qemu-img"}, &h.QEMUImg, "qemu-utils"},
	} {
		for _, name := range program.names {
			if path, err := exec.LookPath(name); err == nil {
				*program.path = path
				break
			}
		}
		if *program.path == "" {
			missing = append(missing, fmt.Errorf("%s not found: install package %s", program.names[0], program.hint))
		}
	}
	if h.QEMU != "" {
		h.Capabilities = host.NewQEMUProber(h.QEMU, specs.ProbedDrivers)
	}
	h.VGAROM = cmp.Or(firstFile(vgaROMPaths), bundledFirmware(h.QEMU, "vgabios-stdvga.bin"))
	h.Firmware = cmp.Or(firstFile(biosPaths), bundledFirmware(h.QEMU, "bios-256k.bin"))
	if h.Firmware == "" {
		missing = append(missing, errors.New("firmware bios-256k.bin not found: install package seabios"))
	}
	return h, errors.Join(missing...)
}

// Info returns what the defaults and checks of a spec need to know. It probes QEMU if that has changed.
func (h Host) Info() specs.HostInfo {
	return specs.HostInfo{
		Accel: h.Accel, CPUs: h.CPUs, Memory: h.Memory, Capabilities: h.capabilities(),
		HasPartner: h.HasPeer, PartnerCapabilities: h.PeerCapabilities,
		OtherCapabilities: h.OtherCapabilities,
	}
}

// FileStamp returns the size and modification time of a file, or "" if there is no such file.
func (Host) FileStamp(path string) string {
	info, err := os.Stat(path)
	if err != nil {
		return ""
	}
	return fmt.Sprint(info.Size(), info.ModTime().UnixNano())
}

// capabilities returns what the local QEMU supports, as far as that is known.
func (h Host) capabilities() specs.QEMUCapabilities {
	o, _ := h.Capabilities.ProbeIfChanged() // a broken QEMU is reported when it is started
	return o
}

// offersSATATrim reports whether a guest gets TRIM on its SATA disks here also while it is protected.
func (h Host) offersSATATrim(s specs.Spec) bool {
	return s.HasSATATrim() && h.capabilities().SafeSATATrim
}
