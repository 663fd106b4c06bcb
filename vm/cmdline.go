package vm

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

const seccompOptions = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"

// StartOptions selects how QEMU is started for one run of a guest.
type StartOptions struct {
	// Incoming makes QEMU wait for a device state (migrate-incoming). The guest then stays paused
	// until "cont".
	Incoming bool
	// Postcopy, with Incoming, starts with empty memory that is filled on demand; see
	// Machine.LoadPostcopy.
	Postcopy bool
	// NICsDisconnected starts with the taps cut off from network traffic, for a QEMU that may wait a
	// long time for an incoming guest. Machine.ConnectNICs connects them.
	NICsDisconnected bool
	// Paused starts with the vCPUs stopped.
	Paused bool
	// UseReplicaDisks starts the guest on the disk copies that were replicated to this host, as after a
	// failover. They are raw files in the guest's state directory.
	UseReplicaDisks bool
	// NoHostNetwork connects bridge and tap NICs to dummy hubs. The host's network is untouched,
	// and the device state is the same as with taps.
	NoHostNetwork bool
	// NoKernel leaves out the kernel, which is no part of the device state.
	NoKernel bool
	// ReuseTaps reuses the taps left by the guest's previous QEMU, which had the same NICs.
	ReuseTaps bool
	// NoVhost runs NICs that are configured for vhost-net without it. Start sets it if the host
	// lacks vhost-net.
	NoVhost bool
	// NoSATATrim overrides Spec.SATATrim. Start sets it if this host's QEMU could hang in a TRIM.
	NoSATATrim bool
	// PPI gives the TPM its Physical Presence Interface. Start sets it if this host's QEMU cannot do without.
	PPI bool
	// SyncsFlash has QEMU report its writes to the UEFI flash to the guard. Start sets it if this host's QEMU can.
	SyncsFlash bool
	// GenerationID is the VM generation ID, for a guest that has the device. Empty means a random one. QEMU cannot change it
	// later, and announces it to the guest when it loads a state.
	GenerationID string
	// CDs holds the path of the image in each CD-ROM drive. Start fills it in.
	CDs []string
	// Cards holds the PCI cards that this host has, by device name. Start fills it in.
	Cards map[string]hostdev.Device
}

// PCI slots on the root bus. They must never change, because a device state loads only into the
// same devices at the same addresses. The machine type reserves 0 and 0x1f.
const (
	slotCards         = 0x1 // one function for the root port of each PCI card
	slotSerialBus     = 0x2
	slotRNG           = 0x3
	slotPanic         = 0x4
	slotVGA           = 0x5
	slotUSB           = 0x6
	slotHotplugBridge = 0x7
	slotDisk          = 0x8                   // disks use the slots from here to 0x13
	slotNIC           = specs.FirstNICAddress // NICs use the slots from here to 0x1b
	slotSeed          = 0x1c
	slotBalloon       = 0x1d
	slotHostUSB       = 0x1e
	slotAttachment    = 0x1c // behind the hotplug bridge, attached disks use the slots from here to 0x1f
)

// Cmdline returns the QEMU command line of a guest, starting with the program. It is a pure
// function; for a given spec, the result differs between hosts only in paths, disk formats and tap
// names.
//
// Guest RAM is a shared file, so that checkpoints can copy it from outside QEMU. The BIOS is a
// read-only flash rather than a ROM. A saved device state contains no ROMs, so a resumed guest with
// a BIOS ROM could not reboot.
func Cmdline(s specs.Spec, l Layout, h Host, options StartOptions) []string {
	line := []string{h.QEMU,
		"-name", "guest=" + escapeOption(s.Name) + ",process=" + escapeOption("vm-"+s.Name),
		"-uuid", s.UUID,
		"-nodefaults", "-no-user-config",
		"-vga", "none", "-display", "none",
		"-sandbox", seccompOptions,
		"-machine", s.Machine + ",memory-backend=ram,suppress-vmdesc=on",
		"-accel", accelArgument(s.Accel),
		"-cpu", cpuArgument(s, h),
		"-smp", smpArgument(s),
		"-m", s.RAMSize().QEMUString(),
		"-object", "memory-backend-file,id=ram,share=on,mem-path=" + escapeOption(l.RAMPath()) + ",size=" + s.RAMSize().QEMUString() +
			ramAlignment(s.RAMSize()),
		"-global", "migration.send-configuration=off",
	}
	if s.Firmware != specs.FirmwareUEFI {
		line = append(line, "-drive", "if=pflash,format=raw,readonly=on,file="+escapeOption(h.Firmware))
	}
	clock := "utc"
	if s.OS == specs.OSWindows {
		clock = "localtime"
	}
	line = append(line,
		"-boot", "strict=on",
		"-rtc", "base="+clock,
		// A panicked guest stays paused so that it can be inspected. The restart policy decides
		// what happens next.
		"-action", "panic=pause",
	)
	line = append(line, controlArguments(s, l)...)
	line = append(line, displayArguments(s, l, h, options)...)
	line = append(line, slotArguments(s)...)
	for i, d := range s.Disks {
		line = append(line, diskArguments(s.DiskSlotNumber(i), d, l.DiskFile(d, options.UseReplicaDisks), l)...)
		line = append(line, diskDeviceArguments(s, i, l, options)...)
	}
	for _, a := range s.Attachments {
		if !a.IsOnUSB() {
			line = append(line, attachmentArguments(s, a, l)...)
		}
	}
	line = append(line, boardArguments(s, options)...)
	for _, a := range s.Attachments {
		if a.IsOnUSB() { // after its controller
			line = append(line, attachmentArguments(s, a, l)...)
		}
	}
	line = append(line, seedArguments(s, l)...)
	line = append(line, passthroughArguments(s, options)...)
	for i, n := range s.NICs {
		line = append(line, nicArguments(s, i, n, options)...)
	}
	if s.Kernel != "" && !options.NoKernel {
		line = append(line, "-kernel", l.KernelPath())
		if s.Initrd != "" {
			line = append(line, "-initrd", l.InitrdPath())
		}
		line = append(line, kernelArgumentFlags(s, l)...)
	}
	if options.Incoming {
		line = append(line, "-incoming", "defer")
	}
	if options.Incoming || options.Paused {
		line = append(line, "-S")
	}
	if s.HasTPM() {
		return l.tpmWorkingDir().CmdlineWithSwtpm(l.TPMSocket(), line)
	}
	return line
}

// ramAlignment returns the option that lets the host map guest RAM with huge pages. By default QEMU
// aligns a tmpfs file to only 4 KiB. The alignment is not part of the guest's state.
func ramAlignment(ram specs.Size) string {
	if ram%(2*specs.MiB) != 0 {
		return ""
	}
	return ",align=2M"
}

func accelArgument(accel string) string {
	if accel == specs.AccelKVM {
		return "kvm"
	}
	// Limit TCG's translation cache, so that QEMU stays within the memory that
	// Spec.ResourceRequirements estimates.
	return "tcg,thread=multi,tb-size=" + strconv.Itoa(int(specs.TCGCacheSize/specs.MiB))
}

// cpuArgument returns the value of -cpu. If the guest's physical address width exceeds this host's,
// the width is reduced. The firmware would otherwise map devices at addresses that this host cannot
// reach.
func cpuArgument(s specs.Spec, h Host) string {
	if s.Accel != specs.AccelKVM {
		return s.CPU
	}
	return specs.LimitPhysBits(s.CPU, h.PhysBits)
}

func smpArgument(s specs.Spec) string {
	if s.MaxCPUs == 0 {
		return fmt.Sprintf("cpus=%d,sockets=1,cores=%d,threads=1", s.CPUs, s.CPUs)
	}
	return fmt.Sprintf("cpus=1,maxcpus=%d,sockets=1,cores=%d,threads=1", s.MaxCPUs, s.MaxCPUs)
}

// controlArguments returns the QEMU arguments for the two QMP sockets (QEMU serves one client on
// each), the serial console, the guest agent channel, the RNG and pvpanic.
func controlArguments(s specs.Spec, l Layout) []string {
	socket := func(id, path string) string {
		return "socket,id=" + id + ",path=" + escapeOption(path) + ",server=on,wait=off"
	}
	line := []string{
		"-chardev", socket("qmp-agent", l.AgentQMPSocket()), "-qmp", "chardev:qmp-agent",
		"-chardev", socket("qmp-guard", l.GuardQMPSocket()), "-qmp", "chardev:qmp-guard",
		"-chardev", socket("serial", l.SerialSocket()) + ",logfile=" + escapeOption(l.SerialLogPath()) + ",logappend=on",
		"-serial", "chardev:serial",
	}
	if s.HasGuestAgent() {
		line = append(line,
			"-chardev", socket("qga", l.GuestAgentSocket()),
			"-device", rootBusDevice(specs.DriverVirtioSerial, "vserial0", slotSerialBus)+serialBusOptions(s),
			"-device", "virtserialport,id=qga0,bus=vserial0.0,nr=1,chardev=qga,name=org.qemu.guest_agent.0")
	}
	if s.HasRNG() {
		line = append(line,
			"-object", "rng-random,id=rng0,filename=/dev/urandom",
			"-device", rootBusDevice(specs.DriverVirtioRNG, "vrng0", slotRNG)+",rng=rng0"+rngOptions(s))
	}
	if s.HasPVPanic() {
		line = append(line, "-device", rootBusDevice(specs.DriverPVPanic, "pvpanic0", slotPanic))
	}
	return line
}

// videoDevice is the VGA's device ID.
const videoDevice = "vga0"

// vgaROMName is the fw_cfg name of the option ROM, formed from the PCI vendor and device ID of
// QEMU's standard VGA.
const vgaROMName = "pci1234,1111.rom"

func displayArguments(s specs.Spec, l Layout, h Host, o StartOptions) []string {
	if s.Display != specs.DisplayVNC {
		return nil
	}
	line := []string{
		"-vnc", "unix:" + escapeOption(l.VNCSocket()),
		"-device", rootBusDevice(specs.DriverVGA, videoDevice, slotVGA) + fmt.Sprintf(",vgamem_mb=%d", s.VideoMemory()/specs.MiB),
	}
	if o.Incoming && h.VGAROM != "" {
		// Supply the VGA ROM through fw_cfg, where the firmware looks first. Since 8.1, an incoming
		// QEMU expects the device's ROM in the migration stream. A saved device state has no ROMs,
		// so the guest would have no display after its next reboot.
		line = append(line, "-fw_cfg", "name="+escapeOption(vgaROMName)+",file="+escapeOption(h.VGAROM))
	}
	return line
}

func slotArguments(s specs.Spec) (line []string) {
	if s.HasHotplug() { // add a PCI bridge for hotplug; it reserves I/O and memory ranges, because the firmware assigns none to an empty bridge
		options := ",chassis_nr=1,shpc=off,io-reserve=4k,mem-reserve=8M,pref32-reserve=8M"
		line = append(line, "-device", rootBusDevice("pci-bridge", "plugs", slotHotplugBridge)+options)
	}
	if s.HasHotplug() && s.Firmware == specs.FirmwareUEFI { // OVMF ignores a PCI bridge's reserved ranges, so keep a dummy device behind the hotplug bridge
		line = append(line, "-device", pciDevice(specs.DriverVirtioSerial, "keeper", 1, true)+",max_ports=1"+virtioOptions(s))
	}
	if s.MaxMemory != 0 {
		line = append(line, "-device", rootBusDevice("virtio-balloon-pci", "balloon0", slotBalloon)+virtioOptions(s))
	}
	model, _, _ := strings.Cut(s.CPU, ",")
	for i := 1; i < min(s.CPUs, s.MaxCPUs); i++ {
		line = append(line, "-device", fmt.Sprintf("%s-x86_64-cpu,id=cpu%d,socket-id=0,core-id=%d,thread-id=0", model, i, i))
	}
	return line
}

// boardArguments returns the QEMU arguments of the CD-ROM drives, the tablet and the VM generation ID.
func boardArguments(s specs.Spec, o StartOptions) (line []string) {
	for i := range s.CDROMs {
		drive := fmt.Sprintf("if=none,id=%s%d,media=cdrom,readonly=on", cdromDrivePrefix, i)
		if i < len(o.CDs) && o.CDs[i] != "" {
			drive += ",format=raw,file=" + escapeOption(o.CDs[i])
		}
		line = append(line, "-drive", drive, "-device", fmt.Sprintf("ide-cd,id=%s,bus=ide.%d,drive=%s%d,bootindex=%d",
			cdromDeviceID(i), specs.SATAPorts-len(s.CDROMs)+i, cdromDrivePrefix, i, bootIndex(s, specs.BootCDROM, len(s.Disks)+i)))
	}
	if s.HasTablet() {
		line = append(line, "-device", rootBusDevice("qemu-xhci", "usb0", slotUSB), "-device", "usb-tablet,id=tablet0,bus=usb0.0,port=1")
	}
	if s.HasGenerationID() {
		line = append(line, "-device", "vmgenid,id=vmgenid0,guid="+escapeOption(cmp.Or(o.GenerationID, "auto")))
	}
	return line
}

// seedArguments returns the QEMU arguments of the cloud-init seed disk. It is the last disk on the
// bus, so it does not change the other disks' names in the guest.
func seedArguments(s specs.Spec, l Layout) []string {
	if s.CloudInit == nil {
		return nil
	}
	return []string{
		"-blockdev", "driver=file,node-name=seed,filename=" + escapeOption(l.CloudInitSeedPath()) + ",read-only=on",
		"-device", rootBusDevice(specs.DriverVirtioBlk, "seed0", slotSeed) + ",drive=seed,num-queues=1,serial=cloud-init" + queueOptions(s),
	}
}

// serialIRQs are the interrupts of COM2 to COM4. ISA interrupts cannot be shared, so COM3 and COM4 take
// those of the absent parallel port and floppy controller.
var serialIRQs = []int{3, 7, 6}

// passthroughArguments returns the QEMU arguments of the ports for host devices. Serial and USB ports start
// with placeholders, which only a DeviceAttacher replaces. A standby therefore cannot open a device.
func passthroughArguments(s specs.Spec, o StartOptions) (line []string) {
	for i := range min(len(s.DevicesOfType(hostdev.Serial)), len(serialIRQs)) {
		// The null backend cannot be polled, so a UART that was saved with a byte to retry would stall forever.
		line = append(line, "-chardev", "file,id="+serialChardevID(i)+",path=/dev/null",
			"-device", fmt.Sprintf("isa-serial,index=%d,irq=%d,chardev=%s", i+1, serialIRQs[i], serialChardevID(i)))
	}
	if s.HasDevice(hostdev.USB) {
		line = append(line, "-device", rootBusDevice("qemu-xhci", usbController, slotHostUSB)+fmt.Sprintf(",p2=%d,p3=%d", specs.USBPorts, specs.USBPorts))
		for i := range specs.USBPorts {
			placeholder := fmt.Sprintf("usb-host,id=%s,bus=%s.0,port=%d,hostport=%s", usbDeviceID(i, usbEmpty), usbController, i+1, noHostPort)
			line = append(line, "-device", placeholder)
		}
	}
	for i, card := range s.DevicesOfType(hostdev.PCI) {
		port := "card-" + card.Name
		line = append(line, "-device", fmt.Sprintf("pcie-root-port,id=%s,bus=pcie.0,addr=0x%x.%d,multifunction=on,chassis=%d,hotplug=off",
			escapeOption(port), slotCards, i, 0x10+i))
		for function, dir := range o.Cards[card.Name].Paths {
			device := fmt.Sprintf("vfio-pci,sysfsdev=%s,bus=%s,addr=0.%d,multifunction=on", escapeOption(dir), escapeOption(port), function)
			line = append(line, "-device", device)
		}
	}
	return line
}

// pciDevice returns the -device value of a PCI device. A removable device sits behind a PCI bridge,
// because the q35 root bus does not support hotplug.
func pciDevice(driver, id string, slot int, removable bool) string {
	if removable {
		return fmt.Sprintf("%s,id=%s,bus=plugs,addr=0x%x", driver, id, slot)
	}
	return rootBusDevice(driver, id, slot)
}

func rootBusDevice(driver, id string, slot int) string {
	return fmt.Sprintf("%s,id=%s,bus=pcie.0,addr=0x%x", driver, id, slot)
}

// escapeOption doubles commas, which separate QEMU's options.
func escapeOption(value string) string { return strings.ReplaceAll(value, ",", ",,") }
