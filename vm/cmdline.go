package vm

import (
	"fmt"
	"strconv"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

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
	// ReuseTaps reuses the taps left by the guest's previous QEMU, which had the same NICs.
	ReuseTaps bool
	// NoVhost runs NICs that are configured for vhost-net without it. Start sets it if the host
	// lacks vhost-net.
	NoVhost bool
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
	slotDisk          = 0x8  // disks use the slots from here to 0x13
	slotNIC           = 0x14 // NICs use the slots from here to 0x1b
	slotSeed          = 0x1c
	slotBalloon       = 0x1d
	slotHostUSB       = 0x1e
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
		"-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
		"-machine", s.Machine + ",memory-backend=ram,suppress-vmdesc=on",
		"-accel", accelArgument(s.Accel),
		"-cpu", cpuArgument(s, h),
		"-smp", smpArgument(s),
		"-m", s.RAMSize().QEMUString(),
		"-object", "memory-backend-file,id=ram,share=on,mem-path=" + escapeOption(l.RAMPath()) + ",size=" + s.RAMSize().QEMUString() + ramAlignment(s.RAMSize()),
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
		line = append(line, diskDeviceArguments(s, i, l)...)
	}
	line = append(line, boardArguments(s, options)...)
	line = append(line, seedArguments(s, l)...)
	line = append(line, passthroughArguments(s, options)...)
	for i, n := range s.NICs {
		line = append(line, nicArguments(s, i, n, options)...)
	}
	if s.Kernel != "" {
		line = append(line, "-kernel", l.KernelPath())
		if s.Initrd != "" {
			line = append(line, "-initrd", l.InitrdPath())
		}
		if s.Append != "" {
			line = append(line, "-append", s.Append)
		}
	}
	if options.Incoming {
		line = append(line, "-incoming", "defer")
	}
	if options.Incoming || options.Paused {
		line = append(line, "-S")
	}
	if s.HasTPM() {
		return l.TPMStateDir().CmdlineWithSwtpm(l.TPMSocket(), line)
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

// diskArguments returns the QEMU arguments of a disk's block graph: top -> low -> format -> file.
// top and low are raw pass-through nodes that let the graph change while the guest runs.
// Replication attaches to top. Disk snapshots and moves to another file replace the child of low.
func diskArguments(i int, d specs.Disk, file DiskFile, l Layout) []string {
	// Use the page cache and honour the guest's flushes. That is safe on every file system,
	// including tmpfs.
	common := ",cache.direct=off,cache.no-flush=off,discard=unmap"
	zeroes := ",detect-zeroes=unmap"
	if d.Preallocate {
		common, zeroes = ",cache.direct=off,cache.no-flush=off,discard=ignore", ""
	}
	node := InitialBlockNodes(i)
	protocol := disk.ProtocolNode(file.Path)
	source, sourceOptions := "filename="+escapeOption(file.Path)+",aio=threads", common
	switch {
	case disk.IsRBD(file.Path):
		source = fmt.Sprintf("pool=%s,image=%s,user=%s,conf=%s", protocol["pool"], protocol["image"], protocol["user"], escapeOption(l.CephConfigPath()))
	case d.IsShared(): // an NFS server would keep a dead host's locks for 90 s or for good
		source += ",locking=off"
	}
	// A host's cache of a shared disk would go stale. A cached write to a full thin pool would be lost.
	if d.IsShared() || disk.IsDevice(file.Path) {
		sourceOptions = strings.Replace(common, "direct=off", "direct=on", 1)
	}
	line := []string{
		"-blockdev", fmt.Sprintf("driver=%s,node-name=%s,%s%s", protocol["driver"], node.File, source, sourceOptions),
		"-blockdev", fmt.Sprintf("driver=%s,node-name=%s,file=%s%s%s", file.Format, node.Format, node.File, common, zeroes),
		"-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", node.BelowFilter, node.Format, common),
	}
	if d.Bus == specs.BusTPM { // no guest device uses this disk, so it needs -drive, which can refer to an existing child node only in JSON syntax
		top := fmt.Sprintf(`json:{"driver":"raw","node-name":%q,"file":%q}`, node.Top, node.BelowFilter)
		return append(line, "-drive", "if=none,id="+tpmDriveID+",file="+escapeOption(top)+common)
	}
	return append(line, "-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", node.Top, node.BelowFilter, common))
}

func nicArguments(s specs.Spec, i int, n specs.NIC, o StartOptions) []string {
	tap, backendOptions, options, i := s.TapName(i), tapOptions(s, i, o), nicOptions(s, i), s.NICSlotNumber(i)
	var backend strings.Builder
	switch {
	case n.Type == specs.NICUser:
		fmt.Fprintf(&backend, "user,id=n%d", i)
		for _, text := range n.Forward {
			if f, err := specs.ParsePortForward(text); err == nil {
				fmt.Fprintf(&backend, ",hostfwd=%s:%v-:%d", f.Protocol, f.Host, f.Guest)
			}
		}
	case o.NoHostNetwork:
		fmt.Fprintf(&backend, "hubport,id=n%d,hubid=%d", i, i)
	default:
		fmt.Fprintf(&backend, "tap,id=n%d,ifname=%s,script=,downscript=%s", i, escapeOption(tap), backendOptions)
	}
	driver := specs.DriverVirtioNet
	if n.Model == specs.ModelE1000E {
		driver = n.Model
	}
	return []string{
		"-netdev", backend.String(),
		// romfile is empty because a saved device state omits option ROMs, so both hosts would need
		// identical ROM files.
		"-device", pciDevice(driver, fmt.Sprintf("net%d", i), slotNIC+i, n.Removable) +
			fmt.Sprintf(",netdev=n%d,mac=%s,romfile=%s", i, n.MAC, options),
	}
}

func rootBusDevice(driver, id string, slot int) string {
	return fmt.Sprintf("%s,id=%s,bus=pcie.0,addr=0x%x", driver, id, slot)
}

// escapeOption doubles commas, which separate QEMU's options.
func escapeOption(value string) string { return strings.ReplaceAll(value, ",", ",,") }
