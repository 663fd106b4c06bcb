package vm

import (
	"fmt"
	"strconv"
	"strings"

	"vmctl/vm/network"
)

// Options is how a guest comes up this time.
type Options struct {
	// Incoming waits for a state to be loaded (migrate-incoming); the guest
	// stays paused after it until "cont".
	Incoming bool
	// Ahead, with Incoming, has the guest's memory come behind it; see LoadAhead.
	Ahead bool
	// Offline has the cards hear nothing of the network, for a guest that may wait
	// long; see Connect.
	Offline bool
	// Paused starts with the CPUs stopped.
	Paused bool
	// Replica runs from the disks a replica has: raw, in the guest's own
	// directory.
	Replica bool
	// Unplugged has cards on bridges and taps lead nowhere: nothing of this host is
	// touched, and the state is that of a guest all the same.
	Unplugged bool
	// SameTaps takes the taps that the last QEMU of the guest has left, which had the same cards.
	SameTaps bool
	// NoVhost has QEMU move the packets of NICs with vhost-net; Start sets it on a host without that.
	NoVhost bool
	// CDs are the files in the drives; Start fills them in.
	CDs []string
}

// PCI slots on the root bus. They never change: a state is loaded only into
// the same devices at the same places. 0, 1 and 0x1f are the machine's own.
const (
	slotSerialBus = 0x2
	slotRNG       = 0x3
	slotPanic     = 0x4
	slotVGA       = 0x5
	slotUSB       = 0x6
	slotPlugs     = 0x7
	slotDisk      = 0x8  // to 0x13
	slotNIC       = 0x14 // to 0x1b
	slotSeed      = 0x1c
	slotBalloon   = 0x1d
)

// Cmdline is the QEMU line of a guest, its program first. It is pure, and for
// one spec differs between hosts only in paths, disk formats and tap names.
//
// RAM is a shared named file, so checkpoints copy it from outside QEMU. The
// firmware is a read-only flash because a saved state holds no ROM: without it
// a guest that was resumed could not reboot.
func Cmdline(s Spec, l Layout, h Host, o Options) []string {
	line := []string{h.QEMU,
		"-name", "guest=" + escape(s.Name) + ",process=" + escape("vm-"+s.Name),
		"-uuid", s.UUID,
		"-nodefaults", "-no-user-config",
		"-vga", "none", "-display", "none",
		"-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
		"-machine", s.Machine + ",memory-backend=ram,suppress-vmdesc=on",
		"-accel", accelArgument(s.Accel),
		"-cpu", s.cpuArgument(h),
		"-smp", smpArgument(s),
		"-m", s.RAM().QEMU(),
		"-object", "memory-backend-file,id=ram,share=on,mem-path=" + escape(l.RAM()) + ",size=" + s.RAM().QEMU() + alignment(s.RAM()),
		"-global", "migration.send-configuration=off",
	}
	if s.Firmware != FirmwareUEFI {
		line = append(line, "-drive", "if=pflash,format=raw,readonly=on,file="+escape(h.Firmware))
	}
	clock := "utc"
	if s.OS == OSWindows {
		clock = "localtime"
	}
	line = append(line,
		"-boot", "strict=on",
		"-rtc", "base="+clock,
		// A panicked guest stays, so that its end can be looked at; what
		// follows is the restart policy's to say.
		"-action", "panic=pause",
	)
	line = append(line, controls(s, l)...)
	line = append(line, displayArguments(s, l, h, o)...)
	line = append(line, slotArguments(s)...)
	for i, d := range s.Disks {
		line = append(line, diskArguments(s.DiskNumber(i), d, l.Disk(d, o.Replica))...)
		line = append(line, s.diskDevice(i, l)...)
	}
	line = append(line, boardArguments(s, o)...)
	line = append(line, seedArguments(s, l)...)
	for i, n := range s.NICs {
		line = append(line, nicArguments(s, i, n, o)...)
	}
	if s.Kernel != "" {
		line = append(line, "-kernel", l.Kernel())
		if s.Initrd != "" {
			line = append(line, "-initrd", l.Initrd())
		}
		if s.Append != "" {
			line = append(line, "-append", s.Append)
		}
	}
	if o.Incoming {
		line = append(line, "-incoming", "defer")
	}
	if o.Incoming || o.Paused {
		line = append(line, "-S")
	}
	if s.HasTPM() {
		return l.TPM().Beside(l.TPMSocket(), line)
	}
	return line
}

// alignment lets the host map guest RAM in huge pages. QEMU aligns a tmpfs file to 4 KiB by itself.
// It is no part of the guest's state.
func alignment(ram Size) string {
	if ram%(2*MiB) != 0 {
		return ""
	}
	return ",align=2M"
}

// TapName is the tap of the guest's i-th card: its own for a bridge, the
// user's for a tap, none on a user network.
func (s Spec) TapName(i int) string {
	switch n := s.NICs[i]; n.Type {
	case NICBridge:
		return network.TapName(s.UUID, s.NICNumber(i))
	case NICTap:
		return n.Tap
	}
	return ""
}

func accelArgument(accel string) string {
	if accel == AccelKVM {
		return "kvm"
	}
	// Translated code is bounded so that ResourceUse is true.
	return "tcg,thread=multi,tb-size=" + strconv.Itoa(int(translations/MiB))
}

// controls are the ways into the guest: two QMP sockets, as QEMU serves one
// client on each; the serial console; the channel of the guest agent; and the
// small devices.
func controls(s Spec, l Layout) []string {
	socket := func(id, path string) string {
		return "socket,id=" + id + ",path=" + escape(path) + ",server=on,wait=off"
	}
	line := []string{
		"-chardev", socket("qmp-agent", l.AgentQMP()), "-qmp", "chardev:qmp-agent",
		"-chardev", socket("qmp-guard", l.GuardQMP()), "-qmp", "chardev:qmp-guard",
		"-chardev", socket("serial", l.Serial()) + ",logfile=" + escape(l.SerialLog()) + ",logappend=on",
		"-serial", "chardev:serial",
	}
	if on(s.GuestAgent) {
		line = append(line,
			"-chardev", socket("qga", l.GuestAgent()),
			"-device", device(deviceSerialBus, "vserial0", slotSerialBus),
			"-device", "virtserialport,id=qga0,bus=vserial0.0,nr=1,chardev=qga,name=org.qemu.guest_agent.0")
	}
	if on(s.RNG) {
		line = append(line,
			"-object", "rng-random,id=rng0,filename=/dev/urandom",
			"-device", device(deviceRNG, "vrng0", slotRNG)+",rng=rng0")
	}
	if on(s.PVPanic) {
		line = append(line, "-device", device(devicePanic, "pvpanic0", slotPanic))
	}
	return line
}

// diskArguments build top -> low -> d -> file. The upper two only pass requests on: the mirror
// and the activity log attach to top, and snapshots and moves to low.
func diskArguments(i int, d Disk, file DiskFile) []string {
	// Through the page cache with the guest's flushes honoured: safe on every
	// file system, tmpfs too.
	common := ",cache.direct=off,cache.no-flush=off,discard=unmap"
	zeroes := ",detect-zeroes=unmap"
	if d.Preallocate {
		common, zeroes = ",cache.direct=off,cache.no-flush=off,discard=ignore", ""
	}
	node := First(i)
	line := []string{
		"-blockdev", fmt.Sprintf("driver=file,node-name=%s,filename=%s,aio=threads%s", node.File, escape(file.Path), common),
		"-blockdev", fmt.Sprintf("driver=%s,node-name=%s,file=%s%s%s", file.Format, node.Base, node.File, common, zeroes),
		"-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", node.Low, node.Base, common),
	}
	if d.Bus == BusTPM { // no device has it, and only in JSON can a drive name the node below it
		top := fmt.Sprintf(`json:{"driver":"raw","node-name":%q,"file":%q}`, node.Top, node.Low)
		return append(line, "-drive", "if=none,id="+TpmDrive+",file="+escape(top)+common)
	}
	return append(line, "-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", node.Top, node.Low, common))
}

func nicArguments(s Spec, i int, n NIC, o Options) []string {
	tap, tapOptions, options, i := s.TapName(i), s.tapOptions(i, o), s.nicOptions(i), s.NICNumber(i)
	var backend strings.Builder
	switch {
	case n.Type == NICUser:
		fmt.Fprintf(&backend, "user,id=n%d", i)
		for _, text := range n.Forward {
			if f, err := Parse(text); err == nil {
				fmt.Fprintf(&backend, ",hostfwd=%s:%v-:%d", f.Protocol, f.Host, f.Guest)
			}
		}
	case o.Unplugged:
		fmt.Fprintf(&backend, "hubport,id=n%d,hubid=%d", i, i)
	default:
		fmt.Fprintf(&backend, "tap,id=n%d,ifname=%s,script=,downscript=%s", i, escape(tap), tapOptions)
	}
	driver := deviceNIC
	if n.Model == ModelE1000E {
		driver = n.Model
	}
	return []string{
		"-netdev", backend.String(),
		// No boot ROM: a state holds none, and it would have to be equal.
		"-device", plugged(driver, fmt.Sprintf("net%d", i), slotNIC+i, n.Removable) +
			fmt.Sprintf(",netdev=n%d,mac=%s,romfile=%s", i, n.MAC, options),
	}
}

func device(driver, id string, slot int) string {
	return fmt.Sprintf("%s,id=%s,bus=pcie.0,addr=0x%x", driver, id, slot)
}

// escape doubles the commas that separate QEMU's options.
func escape(value string) string { return strings.ReplaceAll(value, ",", ",,") }
