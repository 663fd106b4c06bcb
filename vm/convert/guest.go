package convert

import (
	"errors"
	"fmt"
	"math"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"vmctl/vm/parse"
)

// ErrBad means that a description cannot be used.
var ErrBad = errors.New("not a usable description of a guest")

// MostText is the size of the largest description that is read.
const MostText = 2 << 20

// Guest is one as another hypervisor describes it.
type Guest struct {
	Kind     string // of the description, for people
	Name     string // as it is called there; may be empty, and anything
	UUID     string // empty: not said
	CPUs     int    // 0: not said
	Memory   int64  // bytes; 0: not said
	Firmware string // BIOS or UEFI; empty: not said
	System   string // what runs in it, as it is called there
	Disks    []Disk
	Boot     int // the disk that it boots from
	NICs     []NIC
	// Left is what it has there and does not get here, a few words each.
	Left []string
	// Notes are what was assumed or changed, a sentence each.
	Notes []string
	// LocalTime is set if its hardware clock runs in local time.
	LocalTime bool
}

// maxDevices limits the disks and the NICs of a description. No guest here can have as many.
const maxDevices = 256

var errDevices = fmt.Errorf("%w: it has more than %d disks or NICs", ErrBad, maxDevices)

// What several kinds of description leave behind.
const (
	leftSnapshots = "its snapshots (the current state is imported)"
	leftMemory    = "its saved memory (it boots as after a power cut)"
)

// Values of Guest.Firmware.
const (
	BIOS = "bios"
	UEFI = "uefi"
)

// Disk is one of a Guest's.
type Disk struct {
	File string // as it is named there; empty: there is none, and the disk is empty
	Size int64  // as it is said to be; 0: not said
	Bus  string // ide, sata, scsi, virtio, nvme; empty: not said
	Slot string // where it was attached, such as scsi0 or vda
	// Format is "raw" if the description says so. Such a file is not probed: its guest may have
	// written what looks like another format.
	Format string
	// Parents are the files that File is an overlay of, nearest first, if the description names them.
	Parents []string
}

// Files returns the names of the disk's files, the newest first.
func (d Disk) Files() []string {
	if d.File == "" {
		return nil
	}
	return append([]string{d.File}, d.Parents...)
}

// NIC is one of a Guest's network cards.
type NIC struct {
	MAC     string // of the form 52:54:00:12:34:56; empty: not said
	Network string // as it is called there
	VLAN    int    // 0: none
	// Apart says that it leads to other guests alone, or nowhere.
	Apart bool
	Model string // in lower case, such as virtio or vmxnet3; empty: not said
}

// unplugged returns the NIC with its cable out.
func (n NIC) unplugged() NIC {
	return NIC{MAC: n.MAC, Model: n.Model, Network: "unplugged", Apart: true}
}

// Parse reads the description of one guest. Its file's name tells kinds apart that look alike.
func Parse(name string, data []byte) (Guest, error) { return ParseGuest(name, data, "") }

// ParseGuest is Parse for the guest of a vApp that has a name or ID.
func ParseGuest(name string, data []byte, which string) (g Guest, err error) {
	if len(data) > MostText {
		return g, fmt.Errorf("%w: it has more than %d MiB", ErrBad, MostText>>20)
	}
	data = parse.UTF8(data)
	switch strings.ToLower(path.Ext(name)) {
	case ".vmx":
		g, err = parseVMX(data)
	case ".conf":
		g, err = parseProxmox(data)
	default:
		g, err = parseXML(data, which)
	}
	switch {
	case err != nil:
		return g, err
	case len(g.Disks) > maxDevices || len(g.NICs) > maxDevices:
		return g, errDevices
	case which != "" && g.Kind != "OVF" && which != g.Name:
		return g, fmt.Errorf("%w: it has no guest %.80q, but %.80q: %w", ErrBad, which, g.Name, ErrWhich)
	}
	g.mergeBuses()
	if g.Left = distinct(g.Left); len(g.Left) > maxListed {
		g.Left = append(g.Left[:maxListed:maxListed], fmt.Sprintf("%d more", len(g.Left)-maxListed))
	}
	if g.LocalTime && !g.Windows() {
		g.Notes = append(g.Notes, "its hardware clock ran in local time, and runs in UTC here")
	}
	for i := range g.NICs {
		g.NICs[i].MAC, g.NICs[i].Model = address(g.NICs[i].MAC), strings.ToLower(strings.TrimSpace(g.NICs[i].Model))
		if strings.HasPrefix(g.NICs[i].Model, "virtio") { // virtio-net, virtio-transitional
			g.NICs[i].Model = "virtio"
		}
	}
	return g, nil
}

// HasVirtio says whether the guest can be taken to find a disk, which has a format, on virtio. Linux
// does if it comes from QEMU; elsewhere its initramfs may have the drivers of the old machine alone.
func (g Guest) HasVirtio(disk int, format string) bool {
	bus := ""
	if disk < len(g.Disks) {
		bus = g.Disks[disk].Bus
	}
	if bus == "virtio" || g.Windows() {
		return bus == "virtio"
	}
	return bus != "ide" && bus != "sata" && slices.Contains([]string{"", "raw", "qcow2", "vma"}, format) && (bus == "" || g.Kind == "libvirt" || g.Kind == "Proxmox VE")
}

// Windows says whether Windows runs in it, which has no drivers for virtio of its own.
func (g Guest) Windows() bool {
	system := strings.ToLower(g.System)
	return strings.Contains(system, "win") && !strings.Contains(system, "darwin") || slices.Contains([]string{"wxp", "w2k", "w2k3", "w2k8", "wvista"}, system)
}

var notPlain = regexp.MustCompile(`[^a-z0-9.-]+`)

// PlainName makes a name for a guest of whatever something is called elsewhere; it may be empty.
func PlainName(name string) string {
	name = strings.NewReplacer("ä", "ae", "ö", "oe", "ü", "ue", "ß", "ss", "é", "e", "è", "e", "..", ".").Replace(strings.ToLower(name))
	name = strings.Trim(notPlain.ReplaceAllString(name, "-"), "-.")
	for strings.Contains(name, "..") {
		name = strings.ReplaceAll(name, "..", ".")
	}
	return strings.Trim(name[:min(len(name), 63)], "-.")
}

var twelve = regexp.MustCompile(`^[0-9a-f]{12}$`)

// address gives a card's address the form that it has here; empty: it is none.
func address(mac string) string {
	plain := strings.NewReplacer(":", "", "-", "", ".", "").Replace(strings.ToLower(strings.TrimSpace(mac)))
	if !twelve.MatchString(plain) || plain == "000000000000" {
		return ""
	}
	var pairs []string
	for i := 0; i < 12; i += 2 {
		pairs = append(pairs, plain[i:i+2])
	}
	return strings.Join(pairs, ":")
}

// distinct leaves the first of equal ones, and says how many there were.
func distinct(list []string) (out []string) {
	count := map[string]int{}
	for _, one := range list {
		if count[one]++; count[one] == 1 {
			out = append(out, one)
		}
	}
	for i, one := range out {
		if count[one] > 1 {
			out[i] = fmt.Sprintf("%s (%d of them)", one, count[one])
		}
	}
	return out
}

var power = regexp.MustCompile(`^byte\s*\*\s*(2|10)\s*\^\s*(\d{1,2})$`)

// foreignBytes is a quantity in the units that a description names; otherwise: what no unit means.
func foreignBytes(quantity, unit string, otherwise int64) (int64, error) {
	quantity = strings.TrimSpace(quantity)
	if quantity == "" {
		return 0, nil
	}
	number, err := strconv.ParseFloat(quantity, 64)
	if err != nil || number < 0 || math.IsNaN(number) {
		return 0, fmt.Errorf("%w: %.40q is no size", ErrBad, quantity)
	}
	factor := float64(otherwise)
	unit = strings.ToLower(strings.TrimSpace(unit))
	if p := power.FindStringSubmatch(unit); p != nil {
		base, _ := strconv.ParseFloat(p[1], 64)
		exponent, _ := strconv.ParseFloat(p[2], 64)
		factor = math.Pow(base, exponent)
	} else if unit != "" {
		known := map[string]float64{
			"byte": 1, "bytes": 1, "b": 1, "kilobytes": 1 << 10, "kb": 1 << 10, "kib": 1 << 10, "k": 1 << 10, "megabytes": 1 << 20, "mb": 1 << 20, "mib": 1 << 20, "m": 1 << 20,
			"gigabytes": 1 << 30, "gb": 1 << 30, "gib": 1 << 30, "g": 1 << 30, "terabytes": 1 << 40, "tb": 1 << 40, "tib": 1 << 40, "t": 1 << 40,
		}
		if factor = known[unit]; factor == 0 {
			return 0, fmt.Errorf("%w: %.40q is no unit of a size", ErrBad, unit)
		}
	}
	if number*factor > 1<<60 {
		return 0, fmt.Errorf("%w: a size of %.40s %.40s is out of reach", ErrBad, quantity, unit)
	}
	return int64(number * factor), nil
}
