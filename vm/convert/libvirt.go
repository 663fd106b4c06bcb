package convert

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"vmctl/vm/specs"
)

func readLibvirt(domain *setting) (g SourceGuest, err error) {
	if arch := domain.peek("os/type/@arch"); !isOneOf(arch, "", "x86_64", "i686") {
		return g, fmt.Errorf("%w: the guest is built for %.20s processors, but this host is x86-64", errBadDescription, arch)
	}

	g = SourceGuest{
		DescriptionFormat: "libvirt", Name: domain.take("name"), UUID: domain.take("uuid"), OS: domain.take("metadata/libosinfo/os/@id"),
		Description: strings.TrimSpace(domain.take("title") + "\n" + domain.take("description")),
	}
	if err := g.addLibvirtSize(domain); err != nil {
		return g, err
	}
	g.addLibvirtFirmware(domain)
	g.addLibvirtTPM(domain.at("devices/tpm"))
	g.addLibvirtClock(domain)

	if err := g.addLibvirtDisks(domain.all("devices/disk")); err != nil {
		return g, err
	}
	for _, nic := range domain.all("devices/interface") {
		if err := g.addLibvirtNIC(nic); err != nil {
			return g, err
		}
	}
	g.addLibvirtDevices(domain.at("devices"))
	return g, nil
}

func (g *SourceGuest) addLibvirtSize(domain *setting) (err error) {
	most, current := domain.take("vcpu"), domain.take("vcpu/@current")
	if err := checkCounts("vcpu", most, "vcpu current", current); err != nil {
		return err
	}
	g.CPUs = parseCount(firstNonEmpty(current, most))
	if parseCount(most) > g.CPUs {
		g.MaxCPUs = parseCount(most)
	}

	g.Memory, err = parseQuantity(domain.take("memory"), domain.take("memory/@unit"), 1<<10)
	if err != nil {
		return err
	}

	balloon := domain.at("currentMemory")
	size, err := parseQuantity(balloon.peek(""), balloon.peek("@unit"), 1<<10)
	g.Memory = cmp.Or(g.Memory, size)
	if size != g.Memory {
		g.omit(balloon, omittedBalloon)
	}
	balloon.dismiss()
	return err
}

// addLibvirtFirmware knows that a loader with secure=yes is merely capable of Secure Boot; the enrolled keys turn it on.
func (g *SourceGuest) addLibvirtFirmware(domain *setting) {
	g.Board.GenerationID = domain.takePresence("genid")
	g.Firmware = BIOS
	if domain.takeIf("os/@firmware", "efi") || domain.takeIf("os/loader/@type", "pflash") {
		g.Firmware = UEFI
	}

	nvram := domain.at("os/nvram")
	template := nvram.peek("@template")
	g.Board.SecureBoot = strings.Contains(template, ".ms.") || strings.Contains(template, ".secboot.")
	for _, feature := range domain.all("os/firmware/feature") {
		name := feature.peek("@name")
		if name == "enrolled-keys" && feature.peek("@enabled") == "yes" {
			g.Board.SecureBoot = true
		}
		if isOneOf(name, "enrolled-keys", "secure-boot") {
			feature.dismiss()
		}
	}

	g.Board.Variables.File = nvram.take("", "source/@file")
	if g.Board.Variables.File != "" && !nvram.takeIf("@format", "qcow2") {
		g.Board.Variables.Format = "raw"
	}
}

func (g *SourceGuest) addLibvirtTPM(tpm *setting) {
	if tpm.peek("backend/@version") == "1.2" {
		g.omit(tpm, omittedOldTPM)
		return
	}

	g.Board.TPM = tpm.takePresence("")
	if tpm.takeIf("backend/@type", "emulator") {
		g.Board.TPMState = Disk{File: "/var/lib/libvirt/swtpm/" + g.UUID + "/tpm2/tpm2-00.permall", Format: "raw"}
	}
}

// addLibvirtClock also infers the operating system, from the settings that libvirt's tools use only for Windows.
func (g *SourceGuest) addLibvirtClock(domain *setting) {
	clock := domain.at("clock")
	offset := clock.take("@offset")
	g.RTCUsesLocalTime = clock.take("@basis") == "localtime" || isOneOf(offset, "localtime", "timezone")
	g.RTCUsesUTC = offset != "" && !g.RTCUsesLocalTime

	isHyperVClock := func(timer *setting) bool {
		return timer.peek("@name") == "hypervclock" && timer.peek("@present") != "no"
	}
	hint := ""
	switch {
	case domain.at("features/hyperv") != nil:
		hint = "Hyper-V enlightenments"
	case slices.ContainsFunc(clock.all("timer"), isHyperVClock):
		hint = "a Hyper-V clock"
	case g.RTCUsesLocalTime:
		hint = "a hardware clock in local time"
	}
	if hint != "" && (g.OS == "" || strings.HasSuffix(g.OS, "libosinfo.org/unknown")) {
		g.OS = "Windows"
		g.Notes = append(g.Notes, "it does not name its operating system, and is assumed to be Windows because it has "+hint)
	}
}

func (g *SourceGuest) addLibvirtDisks(drives []*setting) error {
	if len(drives) > maxDevices {
		return errTooManyDevices
	}

	var disks []*setting
	for _, drive := range drives {
		phrase := map[string]string{"cdrom": omittedCDROM, "floppy": omittedFloppy, "lun": omittedHostDevice}[drive.peek("@device")]
		if phrase != "" {
			g.omit(drive, phrase)
		} else {
			disks = append(disks, drive)
		}
	}
	sortInGuestOrder(disks)

	first := 0
	var bootable []string
	for i, d := range disks {
		file := d.take("source/@file", "source/@dev", "source/@volume")
		if file == "" {
			return fmt.Errorf("%w: a disk of type %.20q is not in a file (%.80s): copy it to one with qemu-img, and name that",
				errBadDescription, d.peek("@type"), d.peek("source/@name"))
		}
		if d.at("encryption") != nil || d.at("source/encryption") != nil {
			return fmt.Errorf("%w: disk %.80q is encrypted by its host: decrypt it with \"qemu-img convert\" first", errBadDescription, file)
		}
		order := parseCount(d.take("boot/@order"))
		if order > 0 {
			bootable = append(bootable, d.peek("target/@dev"))
		}
		if order > 0 && (first == 0 || order < first) {
			g.BootDisk, first = i, order
		}

		disk := Disk{File: file, Bus: libvirtBus(d), Slot: d.take("target/@dev")}
		disk.Serial = visibleSerial(d.take("serial"), disk.Bus)
		if d.takeIf("driver/@type", "raw") {
			disk.Format = "raw"
		}
		g.Disks = append(g.Disks, disk)
	}
	if len(bootable) > 1 {
		g.omitBootDevices(bootable, g.Disks[g.BootDisk].Slot)
	}
	return nil
}

// libvirtBus returns a disk's bus, which libvirt derives from the target's name if it is not given.
func libvirtBus(disk *setting) string {
	target := disk.peek("target/@dev")
	return firstNonEmpty(disk.take("target/@bus"), map[string]string{"vd": "virtio", "hd": "ide", "sd": "scsi"}[target[:min(2, len(target))]])
}

// sortInGuestOrder sorts disks by bus, in the order in which the buses first appear. Within a bus
// it sorts them as the guest enumerates them: by address, or else by target name, from which
// libvirt derives missing addresses.
func sortInGuestOrder(disks []*setting) {
	buses, unaddressed := map[string]int{}, map[string]bool{}
	for _, d := range disks {
		bus := libvirtBus(d)
		buses[bus] = cmp.Or(buses[bus], len(buses)+1)
		unaddressed[bus] = unaddressed[bus] || d.at("address") == nil
	}

	address := func(d *setting) (numbers []uint64) {
		if unaddressed[libvirtBus(d)] {
			return nil
		}
		for _, name := range []string{"@controller", "@bus", "@slot", "@function", "@target", "@unit"} {
			field := d.at("address").peek(name)
			n, _ := strconv.ParseUint(field[:min(len(field), 10)], 0, 32) // 0 if absent
			numbers = append(numbers, n)
		}
		return numbers
	}
	slices.SortStableFunc(disks, func(a, b *setting) int {
		nameA, nameB := a.peek("target/@dev"), b.peek("target/@dev")
		return cmp.Or(buses[libvirtBus(a)]-buses[libvirtBus(b)], slices.Compare(address(a), address(b)), len(nameA)-len(nameB), cmp.Compare(nameA, nameB))
	})
}

func (g *SourceGuest) addLibvirtNIC(s *setting) error {
	nic := NIC{
		MAC: s.take("mac/@address"), Model: s.take("model/@type"), IsNAT: s.takeIf("@type", "user"),
		Network: s.take("source/@bridge", "source/@network", "source/@dev"), PortGroup: s.take("source/@portgroup"),
	}

	tags := s.all("vlan/tag")
	isTrunk := s.takeIf("vlan/@trunk", "yes") || len(tags) > 1
	var tagged []string
	for _, tag := range tags {
		if err := checkCounts("vlan tag", tag.peek("@id")); err != nil {
			return err
		}

		id, nativeMode := parseCount(tag.take("@id")), tag.take("@nativeMode")
		if !isTrunk || nativeMode != "" {
			nic.VLAN = id
		}
		if isTrunk && nativeMode != "untagged" && id != 0 {
			tagged = append(tagged, fmt.Sprint(id))
		}
	}

	nic.Trunk = strings.Join(tagged, "+")
	if len(tags) == 0 && nic.PortGroup == "" && !nic.IsNAT {
		nic.Trunk = specs.TrunkAll
	}
	g.addNIC(nic, s.takeIf("link/@state", "down"))
	return nil
}

// addLibvirtDevices accounts for the devices of which an imported guest has only some.
func (g *SourceGuest) addLibvirtDevices(devices *setting) {
	for _, input := range devices.all("input") {
		g.HasTablet = input.takeIf("@type", "tablet") || g.HasTablet
	}
	for _, watchdog := range devices.all("watchdog") {
		if watchdog.peek("@model") == "itco" { // it is part of q35
			watchdog.dismiss()
		}
	}
	for _, graphics := range devices.all("graphics") {
		if graphics.peek("@type") == "spice" {
			g.omit(graphics, "SPICE (its display is VNC here)")
		}
	}

	for i, port := range devices.all("serial") {
		g.addLibvirtSerialPort(port, i)
	}
	for _, console := range devices.all("console") {
		switch {
		case !isOneOf(console.peek("target/@type"), "", "serial"):
			g.omit(console, "a virtio console")
		case devices.at("serial") == nil:
			g.addLibvirtSerialPort(console, 0)
		default:
			console.dismiss() // it is another name for the first serial port
		}
	}

	for _, channel := range devices.all("channel") {
		name := channel.peek("target/@name")
		if isOneOf(name, "org.qemu.guest_agent.0", "com.redhat.spice.0") { // the first stays, and the second is part of SPICE
			channel.dismiss()
		} else {
			g.omit(channel, fmt.Sprintf("the channel %.80q", name))
		}
	}
}

func (g *SourceGuest) addLibvirtSerialPort(port *setting, position int) {
	hostDevice := ""
	if port.peek("@type") == "dev" {
		hostDevice = port.peek("source/@path")
	}

	isCOM1 := firstNonEmpty(port.peek("target/@port"), fmt.Sprint(position)) == "0" && isOneOf(port.peek("target/@type"), "", "isa-serial", "serial")
	g.addSerialPort(port, isCOM1 && isOneOf(port.peek("@type"), "", "pty", "file", "unix", "null"), hostDevice)
}
