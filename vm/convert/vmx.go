package convert

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"vmctl/vm/parse"
)

// vmxRoot is the parent of VMware's keys.
const vmxRoot = "vmx"

var (
	vmxLine   = regexp.MustCompile(`^\s*([A-Za-z0-9_.:*-]+)\s*=\s*(?:"(.*)"|([^"\s#]+))\s*(?:#[^"]*)?$`)
	vmxDrive  = regexp.MustCompile(`^((scsi|sata|ide|nvme)\d+):\d+$`)
	vmxDelta  = regexp.MustCompile(`-\d{6}\.vmdk$`)
	vmxEscape = regexp.MustCompile(`\|[0-9A-Fa-f]{2}`)
)

// vmxOmitted describes the devices that are not imported. They exist only with present = "TRUE".
var vmxOmitted = map[string]string{
	"usb":           omittedUSB,
	"usb_xhci":      omittedUSB,
	"sound":         omittedSound,
	"floppy0":       omittedFloppy,
	"parallel0":     omittedParallel,
	"pcipassthru0":  omittedHostDevice,
	"sharedfolder0": omittedSharedDirectory,
	"nvdimm0":       "persistent memory",
	"vwdt":          omittedWatchdog,
}

// parseVMX parses VMware's key = "value" lines in the code page that the file declares. Keys are
// case-insensitive and are returned in lower case.
func parseVMX(data []byte) (*setting, error) {
	codePage := parse.DeclaredVMwareCodePage(data)
	data, err := parse.CodePageToUTF8(codePage, data)
	if err != nil {
		return nil, err
	}

	root := &setting{name: vmxRoot, hasKeys: true}
	for i, line := range strings.Split(string(data), "\n") {
		m := vmxLine.FindStringSubmatch(line)
		switch {
		case m != nil:
			root.set(strings.ToLower(m[1]), unescapeVMX(m[2]+m[3], codePage))
		case !strings.HasPrefix(strings.TrimSpace(line), "#"):
			root.setUnreadableLine(i, line)
		}
	}
	return root, nil
}

func unescapeVMX(text, codePage string) string {
	value := vmxEscape.ReplaceAllStringFunc(text, func(code string) string {
		b, _ := strconv.ParseUint(code[1:], 16, 8)
		return string([]byte{byte(b)})
	})
	if !utf8.ValidString(value) { // escaped bytes are in the code page too
		if decoded, err := parse.CodePageToUTF8(codePage, []byte(value)); err == nil {
			return string(decoded)
		}
	}
	return value
}

func readVMX(vmx *setting) (g SourceGuest, err error) {
	if vmx.peek("virtualhw/version") == "" && vmx.peek("config/version") == "" {
		return g, fmt.Errorf("%w: it is not a VMware .vmx file, or it is encrypted", errBadDescription)
	}
	cpus, memory := vmx.take("numvcpus"), vmx.take("memsize")
	if err := checkCounts("numvcpus", cpus, "memsize", memory); err != nil {
		return g, err
	}

	g = SourceGuest{
		DescriptionFormat: "VMware", Name: vmx.take("displayname"), Description: vmx.take("annotation"), OS: vmx.take("guestos"),
		CPUs: max(1, parseCount(cpus)), Memory: int64(parseCount(firstNonEmpty(memory, "256"))) << 20, IsTemplate: vmx.takeIf("templatevm", "true"),
	}
	g.dismissIfOneSocket(vmx.at("cpuid/corespersocket"))
	g.addVMwareBoard(vmx)
	g.Firmware = firstNonEmpty(g.Firmware, BIOS)

	for device := range vmx.inNaturalOrder() {
		if err := g.addVMXDevice(vmx, device); err != nil {
			return g, err
		}
	}

	// Without an explicit boot order, assume that the guest was installed on VMware's default controller.
	order := parse.List(strings.ToLower(vmx.take("bios/hddorder")))
	bootDisk := g.bootFrom(append(order, "scsi0:0", "nvme0:0")...)
	g.omitBootDevices(order, bootDisk)
	for _, d := range g.Disks {
		if vmxDelta.MatchString(d.File) {
			g.OmittedFeatures = append(g.OmittedFeatures, omittedSnapshots)
			break
		}
	}
	return g, nil
}

// addVMwareBoard reads the keys that an OVF can have too, some of them by another name.
func (g *SourceGuest) addVMwareBoard(vmx *setting) {
	g.Firmware = parseFirmware(vmx.take("firmware"))
	g.Board.SecureBoot = vmx.takeIf("uefi/secureboot/enabled", "true") || vmx.takeIf("bootoptions/efisecurebootenabled", "true")
	g.Board.GenerationID = vmx.take("vm/genid") != "" || vmx.takeIf("vmgencounter/enable", "true")

	g.UUID = vmx.take("uuid/bios", "uuid")
	if id := strings.NewReplacer(" ", "", "-", "").Replace(g.UUID); len(id) == 32 {
		g.UUID = strings.ToLower(strings.Join([]string{id[:8], id[8:12], id[12:16], id[16:20], id[20:]}, "-"))
	}
}

// addVMXDevice adds what the keys below one name describe, if that is a device.
func (g *SourceGuest) addVMXDevice(vmx, device *setting) error {
	kind := withoutNumbers(device.name)
	drive := vmxDrive.FindStringSubmatch(device.name)
	needsPresent := vmxOmitted[kind] != "" || isOneOf(kind, "ethernet0", "serial0", "vtpm")
	switch {
	case isOneOf(device.peek("present"), "false"), needsPresent && !device.takeIf("present", "true"):
		device.dismiss()
	case drive != nil && isOneOf(vmx.at(drive[1]).peek("present"), "false"): // its controller is absent
		device.dismiss()
	case drive != nil:
		return g.addVMXDrive(device, drive[2])
	case kind == "ethernet0":
		g.addVMXNIC(device)
	case kind == "serial0":
		backend, hostDevice := firstNonEmpty(device.peek("filetype"), "device"), ""
		if isOneOf(backend, "device") {
			hostDevice = firstNonEmpty(device.peek("filename"), "auto detect")
		}
		g.addSerialPort(device, device.name == "serial0" && isOneOf(backend, "file", "pipe"), hostDevice)
	case kind == "vtpm":
		g.Board.TPM = true
		device.dismiss() // the rest is its state, whose loss the import notes
	case vmxOmitted[kind] != "":
		g.omit(device, vmxOmitted[kind])
	}
	return nil
}

func (g *SourceGuest) addVMXDrive(drive *setting, bus string) error {
	kind, file := strings.ToLower(drive.peek("devicetype")), drive.take("filename")
	switch {
	case strings.Contains(kind, "passthru"):
		g.omit(drive, omittedHostDevice)
	case strings.Contains(kind, "cdrom") || file == "auto detect" || strings.HasSuffix(strings.ToLower(file), ".iso"):
		g.omit(drive, omittedCDROM)
	case kind == "rawdisk":
		return fmt.Errorf("%w: %s is a raw disk of the source host", errBadDescription, drive.name)
	case file != "":
		g.Disks = append(g.Disks, Disk{File: file, Bus: bus, Slot: drive.name})
	}
	return nil
}

// addVMXNIC finds the port group of a standard or a distributed switch, or the network of VMware Workstation.
func (g *SourceGuest) addVMXNIC(device *setting) {
	nic := NIC{MAC: device.take("address", "generatedaddress"), Model: device.take("virtualdev")}
	kind := firstNonEmpty(strings.ToLower(device.peek("connectiontype")), "bridged")
	switch {
	case device.takeIf("connectiontype", "pvn"):
		nic.Network = device.take("pvnid")
	case device.takeIf("connectiontype", "custom"):
		nic.Network = device.take("vnet", "networkname")
	default:
		nic.Network = device.take("dvs/portgroupid", "networkname", "opaquenetwork/id")
	}

	nic.Network = firstNonEmpty(nic.Network, kind)
	nic.IsNAT = device.takeIf("connectiontype", "nat")
	nic.Isolated = device.takeIf("connectiontype", "hostonly", "pvn")
	g.addNIC(nic, device.takeIf("startconnected", "false"))
}
