package convert

import (
	"archive/tar"
	"bytes"
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
)

func readVBox(root *setting) (g SourceGuest, err error) {
	m := root.at("Machine")
	switch {
	case root.at("MachineEncrypted") != nil:
		return g, fmt.Errorf("%w: it is encrypted: remove the encryption in VirtualBox first", errBadDescription)
	case m == nil:
		return g, fmt.Errorf("%w: it describes no guest", errBadDescription)
	case m.at("HardDiskAttachments/HardDiskAttachment") != nil:
		return g, fmt.Errorf("%w: it is from a VirtualBox older than 2.2: open it with a newer version first", errBadDescription)
	}

	cpus, memory := m.take("Hardware/CPU/@count", "Platform/CPU/@count"), m.take("Hardware/Memory/@RAMSize")
	if err := checkCounts("CPU count", cpus, "RAMSize", memory); err != nil {
		return g, err
	}
	g = SourceGuest{
		DescriptionFormat: "VirtualBox", Name: m.take("@name"), OS: m.take("@OSType"),
		CPUs: max(1, parseCount(cpus)), Memory: int64(parseCount(memory)) << 20,
	}
	g.addVBoxMachine(m)

	g.Firmware = firstNonEmpty(g.Firmware, BIOS)
	nvram := m.take("Hardware/BIOS/NVRAM/@path", "Hardware/Firmware/NVRAM/@path", "Hardware/NVRAM/@path")
	if g.Firmware == UEFI {
		g.Board.Variables = Disk{File: firstNonEmpty(nvram, g.Name+".nvram"), Format: "raw"}
	}

	err = g.addVBoxDisks(m)
	return g, err
}

// addVBoxMachine reads what a .vbox file has in common with the copy of it in an OVF.
func (g *SourceGuest) addVBoxMachine(m *setting) {
	hardware := m.at("Hardware")
	g.UUID = strings.Trim(m.take("Hardware/@uuid", "@uuid"), "{}")
	g.Description = firstNonEmpty(m.take("Description"), g.Description)
	g.Firmware = firstNonEmpty(g.Firmware, parseFirmware(hardware.take("Firmware/@type")))
	g.Board.TPM = hardware.takeIf("TrustedPlatformModule/@type", "v2_0", "Host", "Swtpm") || g.Board.TPM
	g.HasTablet = hardware.takeIf("HID/@Pointing", "USBTablet")

	clock := m.take("Hardware/RTC/@localOrUTC", "Platform/RTC/@localOrUTC")
	g.RTCUsesUTC = clock == "UTC"
	g.RTCUsesLocalTime = clock == "local"

	for _, adapter := range enabled(hardware.all("Network/Adapter")) {
		g.addVBoxNIC(adapter)
	}
	for _, port := range enabled(hardware.all("UART/Port")) {
		mode, hostDevice := port.peek("@hostMode"), ""
		if mode == "HostDevice" {
			hostDevice = port.peek("@path")
		}
		g.addSerialPort(port, isOneOf(port.peek("@IOBase"), "0x3f8") && mode != "TCP", hostDevice)
	}
	for _, port := range enabled(hardware.all("LPT/Port")) {
		g.omit(port, omittedParallel)
	}
	for _, controller := range enabled(hardware.all("USBController")) {
		g.omit(controller, omittedUSB)
	}
	for _, card := range enabled(hardware.all("AudioAdapter")) {
		g.omit(card, omittedSound)
	}

	for _, item := range m.all("ExtraData/ExtraDataItem") {
		name := item.peek("@name")
		if !strings.HasPrefix(name, "GUI/") { // those place the window
			g.OtherSettings = append(g.OtherSettings, fmt.Sprintf("%.100s", name))
		}
		item.dismiss()
	}
}

// enabled returns the devices that the guest has, and dismisses the others.
func enabled(devices []*setting) (present []*setting) {
	for _, device := range devices {
		if device.takeIf("@enabled", "true") {
			present = append(present, device)
		} else {
			device.dismiss()
		}
	}
	return present
}

// addVBoxNIC treats an adapter that is attached to nothing as disconnected.
func (g *SourceGuest) addVBoxNIC(adapter *setting) {
	nic := NIC{MAC: adapter.take("@MACAddress"), Model: adapter.take("@type")}
	isolated := adapter.take("HostOnlyNetwork/@name", "InternalNetwork/@name", "HostOnlyInterface/@name")
	nic.Isolated = isolated != ""
	nic.Network = firstNonEmpty(isolated, adapter.take("BridgedInterface/@name", "NATNetwork/@name")) // unlike NAT, a NAT network joins guests
	if nic.Network == "" && adapter.takePresence("NAT") {
		nic.Network, nic.IsNAT = natNetwork, true
	}
	g.addNIC(nic, adapter.takeIf("@cable", "false") || nic.Network == "")
}

// vboxControllers returns the disk controllers, which are part of the hardware since VirtualBox 7.0.
func vboxControllers(m *setting) []*setting {
	return slices.Concat(m.all("Hardware/StorageControllers/StorageController"), m.all("StorageControllers/StorageController"))
}

// addVBoxDisks adds the disks of the machine's current state.
func (g *SourceGuest) addVBoxDisks(m *setting) error {
	registry := vboxRegistry{}
	registry.add(m.all("MediaRegistry/HardDisks/HardDisk"), nil)

	controllers := vboxControllers(m)
	rank := func(c *setting) int { // VirtualBox's BIOS looks for disks in this order
		return slices.Index([]string{"ide", "sata", "scsi", "nvme"}, vboxBus(c))
	}
	slices.SortStableFunc(controllers, func(a, b *setting) int { return rank(a) - rank(b) })

	for _, c := range controllers {
		port := func(device *setting) int { return parseCount(device.peek("@port")) }
		unit := func(device *setting) int { return parseCount(device.peek("@device")) }
		devices := c.all("AttachedDevice")
		slices.SortStableFunc(devices, func(a, b *setting) int { return cmp.Or(port(a)-port(b), unit(a)-unit(b)) })

		for _, device := range devices {
			switch {
			case device.takeIf("@type", "DVD"):
				g.omit(device, omittedCDROM)
			case device.takeIf("@type", "Floppy"):
				g.omit(device, omittedFloppy)
			case len(g.Disks) == maxDevices:
				return errTooManyDevices
			case device.takeIf("@type", "HardDisk"):
				d, err := registry.disk(g, device.take("Image/@uuid"))
				if err != nil {
					return err
				}
				d.Bus = vboxBus(c)
				d.Slot = fmt.Sprintf("%s%d:%d", d.Bus, port(device), unit(device))
				g.Disks = append(g.Disks, d)
			}
		}
	}
	return nil
}

// vboxRegistry maps UUIDs to the images of a guest. Each snapshot adds a differencing image.
type vboxRegistry map[string]*vboxImage

type vboxImage struct {
	*setting
	parent    *vboxImage
	encrypted bool
}

// maxSnapshots limits the length of a chain of differencing images.
const maxSnapshots = 64

func (r vboxRegistry) add(media []*setting, parent *vboxImage) {
	for _, medium := range media {
		image := &vboxImage{setting: medium, parent: parent}
		image.encrypted = slices.ContainsFunc(medium.all("Property"), func(p *setting) bool { return p.peek("@name") == "CRYPT/KeyStore" })
		r[strings.ToLower(medium.peek("@uuid"))] = image
		r.add(medium.all("HardDisk"), image)
	}
}

// disk returns the image with the given UUID together with its parents.
func (r vboxRegistry) disk(g *SourceGuest, uuid string) (d Disk, err error) {
	top := r[strings.ToLower(uuid)]
	if top == nil {
		return d, fmt.Errorf("%w: the guest refers to a disk %.60q that is not defined; export a linked clone as an OVA", errBadDescription, uuid)
	}

	d.File = top.take("@location")
	for image := top; image != nil; image = image.parent {
		file := image.take("@location")
		switch {
		case image.encrypted:
			return d, fmt.Errorf("%w: disk %.80q is encrypted: remove the encryption in VirtualBox first", errBadDescription, file)
		case file == "" || isOneOf(image.peek("@format"), "iSCSI"):
			return d, fmt.Errorf("%w: disk %.60q is not in a file", errBadDescription, uuid)
		case len(d.Parents) == maxSnapshots:
			return d, fmt.Errorf("%w: disk %.80q has more than %d snapshots: remove some in VirtualBox first", errBadDescription, d.File, maxSnapshots)
		case image != top:
			d.Parents = append(d.Parents, file)
		}

		switch image.peek("@type") {
		case "Immutable":
			g.OmittedFeatures = append(g.OmittedFeatures, omittedNonPersistent)
		case "Readonly":
			g.OmittedFeatures = append(g.OmittedFeatures, omittedReadOnly)
		case "Shareable":
			g.OmittedFeatures = append(g.OmittedFeatures, "the sharing of a disk with other guests")
		}
	}
	return d, nil
}

func vboxBus(controller *setting) string {
	switch controller.peek("@type") {
	case "AHCI":
		return "sata"
	case "PIIX3", "PIIX4", "ICH6":
		return "ide"
	case "NVMe":
		return "nvme"
	}
	return "scsi" // includes virtio-scsi, which needs another driver than virtio-blk
}

// VariableStoreIn returns the UEFI variables in the file that Board.Variables names. Once a guest has a TPM, VirtualBox packs them
// into a tar archive together with its state.
func VariableStoreIn(content []byte) []byte {
	archive := tar.NewReader(bytes.NewReader(content))
	for {
		header, err := archive.Next()
		if err != nil {
			return content
		}
		if header.Name == "efi/nvram" {
			store, _ := io.ReadAll(io.LimitReader(archive, int64(len(content)))) // the reader of the store reports one that is cut short
			return store
		}
	}
}
