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
	"unicode"

	"golang.org/x/text/unicode/norm"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// errBadDescription means that a VM description cannot be used.
var errBadDescription = errors.New("not a usable guest description")

// maxDescriptionSize is the size in bytes of the largest description that is read.
const maxDescriptionSize = 2 << 20

// SourceGuest is a virtual machine as another hypervisor describes it.
type SourceGuest struct {
	DescriptionFormat string // format of the description, for display
	Name              string // original name; may be empty or contain any characters
	UUID              string // empty if unspecified
	CPUs              int    // 0 if unspecified
	Memory            int64  // bytes; 0 if unspecified
	Firmware          string // BIOS or UEFI; empty if unspecified
	OS                string // guest OS, in the source hypervisor's naming
	Disks             []Disk
	BootDisk          int // index of the boot disk
	NICs              []NIC
	// AllowIn and AllowOut are the rules of its firewall, as in a spec.
	AllowIn, AllowOut []string
	// OmittedFeatures lists the features that are not imported, as a short phrase each.
	OmittedFeatures []string
	// Notes lists what was assumed or changed, as a sentence each.
	Notes []string
	// RTCUsesLocalTime is set if the guest's hardware clock runs in local time.
	RTCUsesLocalTime bool
	// RTCUsesUTC is set if the source says that it runs in UTC.
	RTCUsesUTC bool
	IsTemplate bool
	Board      Board

	Description string
	Tags        []string
	IsLocked    bool // it is protected from removal
	HasTablet   bool
	MaxCPUs     int     // 0 unless CPUs can be added
	CPULimit    float64 // in CPUs of the host; 0 if there is none
	// OtherSettings names the settings that vmctl neither imports nor has a phrase for.
	OtherSettings []string
}

// Board is what a SourceGuest has besides its firmware, and where the state of that is kept.
type Board struct {
	SecureBoot   bool
	TPM          bool
	GenerationID bool
	// Variables is the variable store of OVMF, and TPMState the state of swtpm. Their File is empty if the source has another format.
	Variables Disk
	TPMState  Disk
}

// maxDevices limits the number of disks and of NICs in a description. No vmctl guest can have that
// many.
const maxDevices = 256

var errTooManyDevices = fmt.Errorf("%w: it has more than %d disks or NICs", errBadDescription, maxDevices)

// Phrases for SourceGuest.OmittedFeatures that several formats share.
const (
	omittedSnapshots       = "its snapshots (the current state is imported)"
	omittedOldTPM          = "a TPM 1.2 and the secrets sealed with it"
	omittedProxmoxFirewall = "firewall rules (put the guest's .fw file beside its .conf file)"
	omittedMemory          = "its saved memory (it boots as after a power cut)"
	omittedMTU             = "a NIC's MTU (set it on the bridge and in the guest)"
	omittedBalloon         = "its memory balloon (it has all its memory here)"
	omittedSockets         = "its CPU topology (it has one socket here)"
	omittedProperties      = "settings for its first start (vApp properties)"
	omittedLimits          = "a limit or reservation of CPU or memory"
	omittedCDROM           = "a CD-ROM drive"
	omittedFloppy          = "a floppy drive"
	omittedUSB             = "a USB controller"
	omittedSound           = "a sound card"
	omittedParallel        = "a parallel port"
	omittedWatchdog        = "a watchdog"
	omittedHostDevice      = "a passed-through host device"
	omittedSharedDirectory = "a shared host directory"
	omittedSharedMemory    = "shared memory"
	omittedReadOnly        = "a disk's read-only flag"
	omittedNonPersistent   = "a disk's non-persistent mode"
	omittedDiskLimit       = "a disk I/O limit"
	omittedNICLimit        = "a NIC bandwidth limit"
	omittedCPUModel        = "its CPU model"
	omittedNesting         = "nested virtualization"
	omitted3D              = "3D acceleration"
	omittedSMBIOS          = "its SMBIOS strings"
	omittedQEMUArguments   = "its own QEMU arguments"
)

// Values of SourceGuest.Firmware.
const (
	BIOS = "bios"
	UEFI = "uefi"
)

// Disk is a disk of a SourceGuest.
type Disk struct {
	File string // filename in the description; empty for a blank disk
	Size int64  // declared size in bytes; 0 if unspecified
	Bus  string // ide, sata, scsi, virtio or nvme; empty if unspecified
	Slot string // where it was attached, such as scsi0 or vda
	// Serial is the serial number that the guest saw; empty if unspecified.
	Serial string
	// Format is "raw" if the description says so. The format of such a file is not probed, because
	// its guest may have written data that looks like another format's header.
	Format string
	// Parents is the backing chain of File, nearest first, if the description lists one.
	Parents []string
	// HasNamesake is set if another of the guest's volumes has the same name on another storage. File then begins with the storage.
	HasNamesake bool
}

// BackingChain returns the filenames of the disk's backing chain, top layer first.
func (d Disk) BackingChain() []string {
	if d.File == "" {
		return nil
	}
	return append([]string{d.File}, d.Parents...)
}

// NIC is a network interface of a SourceGuest.
type NIC struct {
	MAC     string // in the form 52:54:00:12:34:56; empty if unspecified
	Network string // network name on the source hypervisor
	// PortGroup is a part of Network whose VLANs the description does not tell.
	PortGroup string
	VLAN      int    // of the guest's untagged frames; 0 if they stay untagged
	Trunk     string // the tagged VLANs, as in a spec; empty if there are none, or the description does not tell
	// Isolated is set if the NIC reaches only other guests, or is disconnected.
	Isolated bool
	IsNAT    bool   // the source had it behind NAT
	Model    string // lower case, such as virtio or vmxnet3; empty if unspecified
	// Slot is Proxmox VE's name for the NIC, such as net0, and HasFirewall its option firewall.
	Slot        string
	HasFirewall bool
}

// Switch names the NIC's network with its port group, such as lan/office.
func (n NIC) Switch() string {
	if n.PortGroup == "" {
		return n.Network
	}
	return n.Network + "/" + n.PortGroup
}

// Segment names where the NIC's untagged frames went, such as vmbr0.20.
func (n NIC) Segment() string {
	if n.VLAN == 0 {
		return n.Switch()
	}
	return fmt.Sprint(n.Switch(), ".", n.VLAN)
}

// Names returns the names by which a user can refer to the NIC's network, the most specific first.
func (n NIC) Names() []string {
	names := []string{n.Segment(), n.Switch(), n.PortGroup, n.Network}
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}

const (
	unpluggedNetwork = "unplugged"
	natNetwork       = "NAT"
)

// IsUnplugged reports whether the NIC's link was down.
func (n NIC) IsUnplugged() bool { return n.Isolated && n.Network == unpluggedNetwork }

// addNIC adds a NIC, which loses its network if its link was down.
func (g *SourceGuest) addNIC(nic NIC, isDown bool) {
	if isDown && nic.Network != "" {
		g.OmittedFeatures = append(g.OmittedFeatures, fmt.Sprintf("the network %.80q of NIC %d, which was disconnected", nic.Segment(), len(g.NICs)+1))
	}
	if isDown {
		nic = NIC{MAC: nic.MAC, Model: nic.Model, Slot: nic.Slot, HasFirewall: nic.HasFirewall, Network: unpluggedNetwork, Isolated: true}
	}
	g.NICs = append(g.NICs, nic)
}

// addSerialPort accounts for a serial port. Every guest has COM1 for its console. A description may not hand the guest a device of
// this host, such as hostDevice, so that is left to the user.
func (g *SourceGuest) addSerialPort(port *setting, isConsole bool, hostDevice string) {
	switch {
	case hostDevice != "":
		g.omit(port, fmt.Sprintf("the host's serial port %.80q (see `vmctl device add --help`)", hostDevice))
	case !isConsole:
		g.omit(port, "a serial port")
	default:
		port.dismiss()
	}
}

// dismissIfOneSocket accounts for a topology that stays as it is.
func (g *SourceGuest) dismissIfOneSocket(coresPerSocket *setting) {
	if parseCount(coresPerSocket.peek("")) == g.CPUs {
		coresPerSocket.dismiss()
	}
}

// visibleSerial returns as much of a disk's serial number as QEMU shows on a bus.
func visibleSerial(serial, bus string) string {
	if bus == "scsi" {
		return serial
	}
	return serial[:min(len(serial), specs.MaxDiskSerial)]
}

// ParseVMDescription parses the description of a single guest. The extension of the filename selects
// the format.
func ParseVMDescription(filename string, data []byte) (SourceGuest, error) {
	return ParseVAppGuest(filename, data, "")
}

// ParseVAppGuest is like ParseVMDescription, but selects one guest of a vApp by name or ID.
func ParseVAppGuest(filename string, data []byte, nameOrID string) (g SourceGuest, err error) {
	if len(data) > maxDescriptionSize {
		return g, fmt.Errorf("%w: it has more than %d MiB", errBadDescription, maxDescriptionSize>>20)
	}

	root, err := parseSettings(filename, data)
	if err != nil {
		return g, fmt.Errorf("%w: %w", errBadDescription, err)
	}
	return readGuest(root, nameOrID)
}

// parseSettings turns a description of any format into a tree, whose root names the format.
func parseSettings(filename string, data []byte) (*setting, error) {
	switch strings.ToLower(path.Ext(filename)) {
	case ".vmx":
		return parseVMX(data)
	case ".conf":
		return parseProxmox(data)
	}
	return parseXML(data)
}

// readGuest has the format's reader take what it can, and lists the rest.
func readGuest(root *setting, nameOrID string) (g SourceGuest, err error) {
	switch {
	case root.hasKeys && root.name == vmxRoot:
		g, err = readVMX(root)
	case root.hasKeys:
		g, err = readProxmox(root)
	case root.name == "Envelope":
		g, err = readOVF(root, nameOrID)
	case root.name == "domain":
		g, err = readLibvirt(root)
	case root.name == "VirtualBox":
		g, err = readVBox(root)
	default:
		err = fmt.Errorf("%w: it begins with <%.40s>; expected Envelope (OVF), domain (libvirt) or VirtualBox", errBadDescription, root.name)
	}

	switch {
	case err != nil:
		return g, err
	case len(g.Disks) > maxDevices || len(g.NICs) > maxDevices:
		return g, errTooManyDevices
	case nameOrID != "" && g.DescriptionFormat != "OVF" && nameOrID != g.Name:
		return g, fmt.Errorf("%w: it has no guest %.80q, only %.80q: %w", errBadDescription, nameOrID, g.Name, ErrSelectGuest)
	}

	g.listRest(root)
	g.mergeBuses()
	if g.OmittedFeatures = collapseDuplicates(g.OmittedFeatures); len(g.OmittedFeatures) > maxListed {
		g.OmittedFeatures = append(g.OmittedFeatures[:maxListed:maxListed], fmt.Sprintf("%d more", len(g.OmittedFeatures)-maxListed))
	}
	if g.RTCUsesLocalTime && !g.IsWindows() {
		g.Notes = append(g.Notes, "its hardware clock ran in local time, and runs in UTC here")
	}
	if g.RTCUsesUTC && g.IsWindows() {
		g.Notes = append(g.Notes, "its hardware clock ran in UTC, and runs in the host's local time here: "+
			"unless that is UTC, remove RealTimeIsUniversal from its registry")
	}
	for i := range g.NICs {
		g.NICs[i].MAC, g.NICs[i].Model = normalizeMAC(g.NICs[i].MAC), strings.ToLower(strings.TrimSpace(g.NICs[i].Model))
		if strings.HasPrefix(g.NICs[i].Model, "virtio") { // virtio-net, virtio-transitional
			g.NICs[i].Model = "virtio"
		}
	}
	return g, nil
}

// CanUseVirtioDisk reports whether the guest probably has the virtio driver that it needs if the
// given disk is attached as a virtio disk. format is the disk's image format. A Linux guest that
// comes from QEMU normally has the driver. The initramfs of a guest from another hypervisor may
// hold only the drivers for the old machine.
func (g SourceGuest) CanUseVirtioDisk(diskIndex int, format string) bool {
	bus := ""
	if diskIndex < len(g.Disks) {
		bus = g.Disks[diskIndex].Bus
	}
	if bus == "virtio" || g.IsWindows() {
		return bus == "virtio"
	}
	return bus != "ide" && bus != "sata" && slices.Contains([]string{"", "raw", "qcow2", "vma"}, format) &&
		(bus == "" || g.DescriptionFormat == "libvirt" || g.DescriptionFormat == "Proxmox VE")
}

// IsWindows reports whether the guest runs Windows, which has no built-in virtio drivers.
func (g SourceGuest) IsWindows() bool {
	system := strings.ToLower(g.OS)
	return strings.Contains(system, "win") && !strings.Contains(system, "darwin") || slices.Contains([]string{"wxp", "w2k", "w2k3", "w2k8", "wvista"}, system)
}

var invalidNameChars = regexp.MustCompile(`[^a-z0-9.-]+`)

// transliteration spells out the umlauts, and the letters that are not a Latin letter with an accent.
var transliteration = strings.NewReplacer("ä", "ae", "ö", "oe", "ü", "ue", "ß", "ss", "æ", "ae", "œ", "oe", "ø", "o", "ł", "l", "đ", "d", "ð", "d", "þ", "th",
	"ı", "i", "ħ", "h")

// checkCounts refuses a description with a count or size that is given but unreadable, because the guest would silently get a default. The
// arguments are pairs of a name and a value.
func checkCounts(pairs ...string) error {
	for pair := range slices.Chunk(pairs, 2) {
		if text := strings.TrimSpace(pair[1]); text != "" {
			if n, err := parse.Integer(text); err != nil || n < 0 || n > math.MaxInt32 {
				return fmt.Errorf("%w: %s: %.40q is not a whole number from 0 to %d", errBadDescription, pair[0], text, math.MaxInt32)
			}
		}
	}
	return nil
}

// SanitizeGuestName converts a name from another hypervisor into a valid guest name. The result may
// be empty.
func SanitizeGuestName(name string) string {
	name = strings.Map(func(r rune) rune {
		if unicode.Is(unicode.Mn, r) {
			return -1
		}
		return r
	}, norm.NFKD.String(transliteration.Replace(strings.ToLower(norm.NFKC.String(name)))))
	name = strings.Trim(invalidNameChars.ReplaceAllString(name, "-"), "-.")
	for strings.Contains(name, "..") {
		name = strings.ReplaceAll(name, "..", ".")
	}
	return strings.Trim(name[:min(len(name), 63)], "-.")
}

var macDigits = regexp.MustCompile(`^[0-9a-f]{12}$`)

// normalizeMAC returns a MAC address in lower case with colons, or "" if it is invalid or all
// zeros.
func normalizeMAC(mac string) string {
	hexDigits := strings.NewReplacer(":", "", "-", "", ".", "").Replace(strings.ToLower(strings.TrimSpace(mac)))
	if !macDigits.MatchString(hexDigits) || hexDigits == "000000000000" {
		return ""
	}
	var pairs []string
	for i := 0; i < 12; i += 2 {
		pairs = append(pairs, hexDigits[i:i+2])
	}
	return strings.Join(pairs, ":")
}

// collapseDuplicates removes repeated entries from list, and appends a count such as "(2 of them)"
// to each entry that was repeated.
func collapseDuplicates(list []string) (out []string) {
	count := map[string]int{}
	for _, entry := range list {
		if count[entry]++; count[entry] == 1 {
			out = append(out, entry)
		}
	}
	for i, entry := range out {
		if count[entry] > 1 {
			out[i] = fmt.Sprintf("%s (%d of them)", entry, count[entry])
		}
	}
	return out
}

var powerUnit = regexp.MustCompile(`^byte\s*\*\s*(2|10)\s*\^\s*(\d{1,2})$`)

// parseQuantity converts a quantity and unit from a description to bytes. defaultUnit is the
// multiplier if no unit is given.
func parseQuantity(quantity, unit string, defaultUnit int64) (int64, error) {
	quantity = strings.TrimSpace(quantity)
	if quantity == "" {
		return 0, nil
	}
	number, err := parse.Number(quantity)
	if err != nil || number < 0 {
		return 0, fmt.Errorf("%w: %.40q is not a size", errBadDescription, quantity)
	}
	factor := float64(defaultUnit)
	unit = strings.ToLower(strings.TrimSpace(unit))
	if p := powerUnit.FindStringSubmatch(unit); p != nil {
		base, _ := strconv.ParseFloat(p[1], 64)
		exponent, _ := strconv.ParseFloat(p[2], 64)
		factor = math.Pow(base, exponent)
	} else if unit != "" {
		known := map[string]float64{
			"byte": 1, "bytes": 1, "b": 1,
			"kilobytes": 1 << 10, "kb": 1 << 10, "kib": 1 << 10, "k": 1 << 10,
			"megabytes": 1 << 20, "mb": 1 << 20, "mib": 1 << 20, "m": 1 << 20,
			"gigabytes": 1 << 30, "gb": 1 << 30, "gib": 1 << 30, "g": 1 << 30,
			"terabytes": 1 << 40, "tb": 1 << 40, "tib": 1 << 40, "t": 1 << 40,
		}
		if factor = known[unit]; factor == 0 {
			return 0, fmt.Errorf("%w: %.40q is not a size unit", errBadDescription, unit)
		}
	}
	if number*factor > 1<<60 {
		return 0, fmt.Errorf("%w: a size of %.40s %.40s is out of range", errBadDescription, quantity, unit)
	}
	return int64(number * factor), nil
}

// mergeBuses reorders the imported disks for vmctl, which offers only virtio and SATA, so that as
// many disks as possible keep their device names in the guest. Virtio disks come first, so /dev/vda
// stays /dev/vda. The disks on the boot disk's bus come next, and then those on other buses. Disks
// on the same bus keep their relative order.
func (g *SourceGuest) mergeBuses() {
	if len(g.Disks) == 0 {
		return
	}
	rank := map[string]int{g.Disks[g.BootDisk].Bus: 1}
	rank["virtio"] = 0
	order := make([]int, len(g.Disks))
	for i, d := range g.Disks {
		if _, seen := rank[d.Bus]; !seen {
			rank[d.Bus] = 2 + i
		}
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return rank[g.Disks[a].Bus] - rank[g.Disks[b].Bus] })
	disks := make([]Disk, len(order))
	for to, from := range order {
		disks[to] = g.Disks[from]
	}
	g.Disks, g.BootDisk = disks, slices.Index(order, g.BootDisk)
}

// bootFrom sets the boot disk, and returns its slot. It tries the given slots, such as scsi0, in order, and picks the
// first that has a disk.
func (g *SourceGuest) bootFrom(slots ...string) string {
	index := map[string]int{}
	for i, d := range g.Disks {
		index[d.Slot] = i
	}
	for _, slot := range slots {
		if i, ok := index[slot]; ok {
			g.BootDisk = i
			return slot
		}
	}
	return ""
}

// omitBootDevices lists the devices of a boot order other than the boot disk, which is all that is imported of that order.
func (g *SourceGuest) omitBootDevices(order []string, bootDisk string) {
	others := slices.DeleteFunc(slices.Clone(order), func(name string) bool { return name == bootDisk || name == "" })
	if len(others) > 0 {
		g.OmittedFeatures = append(g.OmittedFeatures, fmt.Sprintf("booting from %.100s", strings.Join(others, " or ")))
	}
}

// naturalSortKey prefixes each number in key with its length, so that longer numbers sort later.
func naturalSortKey(key string) string {
	var out []byte
	for i := 0; i < len(key); {
		end := i
		for end < len(key) && '0' <= key[end] && key[end] <= '9' {
			end++
		}
		if end == i {
			end++
		} else {
			out = strconv.AppendInt(out, int64(min(end-i, 9)), 10)
		}
		out, i = append(out, key[i:end]...), end
	}
	return string(out)
}

func firstNonEmpty(list ...string) string {
	for _, value := range list {
		if value = strings.TrimSpace(value); value != "" {
			return value
		}
	}
	return ""
}

// parseCount parses a non-negative integer. It returns 0 if text is empty or invalid.
func parseCount(text string) int {
	n, err := parse.Integer(text)
	if err != nil || n < 0 {
		return 0
	}
	return int(n)
}

// parseFirmware maps the firmware names of all formats (efi, uefi, EFI64, ovmf, bios, seabios) to
// UEFI or BIOS. It returns "" for empty text.
func parseFirmware(text string) string {
	text = strings.ToLower(strings.TrimSpace(text))
	switch {
	case text == "":
		return ""
	case strings.Contains(text, "efi"), text == "ovmf":
		return UEFI
	}
	return BIOS
}
