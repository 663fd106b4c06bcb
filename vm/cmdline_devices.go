package vm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// diskArguments returns the QEMU arguments of a disk's block graph: top -> low -> format -> file.
// top and low are raw pass-through nodes that let the graph change while the guest runs.
// Replication attaches to top. Disk snapshots and moves to another file replace the child of low.
func diskArguments(i int, d specs.Disk, file DiskFile, l Layout) []string {
	// Use the page cache and honour the guest's flushes. That is safe on every file system,
	// including tmpfs.
	common := ",cache.direct=off,cache.no-flush=off,discard=unmap"
	if d.Preallocate {
		common = ",cache.direct=off,cache.no-flush=off,discard=ignore"
	}
	zeroes := ""
	if detectsZeroes(d) {
		zeroes = ",detect-zeroes=unmap"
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

	line = append(line, "-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", node.Top, node.BelowFilter, common))
	if d.Bus == specs.BusSATA { // the flush filter goes below this node
		line = append(line, "-blockdev", fmt.Sprintf("driver=raw,node-name=%s,file=%s%s", sataNode(i), node.Top, common))
	}
	return line
}

// diskDeviceArguments returns the QEMU arguments of the device that uses the i-th disk.
func diskDeviceArguments(s specs.Spec, i int, l Layout, o StartOptions) []string {
	d, n, top := s.Disks[i], s.DiskSlotNumber(i), InitialBlockNodes(s.DiskSlotNumber(i)).Top
	rest := "serial=" + escapeOption(cmp.Or(d.Serial, d.Name))
	// SeaBIOS sets up each disk that has a bootindex. QEMU loads an initrd over the queues of the third and later
	// ones, and takes its bytes for requests when the guest continues after a checkpoint. The first disk stays, for a
	// kernel that reads it through the BIOS.
	if s.Initrd == "" || i == 0 {
		rest += fmt.Sprintf(",bootindex=%d", bootIndex(s, d.Name, i))
	}
	switch d.Bus {
	case specs.BusFirmware:
		// Suspend to RAM (ACPI S3) is disabled, because a suspended guest cannot be checkpointed.
		// With Secure Boot only the firmware may write the flash.
		line := append(flashArguments(top, l, o), "-global", "ICH9-LPC.disable_s3=1")
		if s.HasSecureBoot() {
			line = append(line, "-machine", "smm=on", "-global", "driver=cfi.pflash01,property=secure,value=on")
		}
		return line
	case specs.BusTPM:
		backend := []string{
			"-chardev", "socket,id=swtpm,path=" + escapeOption(l.tpmRelaySocket()),
			"-tpmdev", "emulator,id=tpm0,chardev=swtpm",
		}
		return append(backend, tpmDeviceArguments(o)...)
	case specs.BusSATA:
		// QEMU before 10.0.10 hangs if it drains the disk during a TRIM, and protection drains it often.
		if s.Protection.Level != specs.ProtectNone && (!s.HasSATATrim() || o.NoSATATrim) {
			rest += ",discard_granularity=0"
		}
		return []string{"-device", fmt.Sprintf("ide-hd,id=vd%d,bus=ide.%d,drive=%s,%s", n, s.SATAPort(i), sataNode(n), rest+","+errorPolicy(s, d))}
	}
	// Set num-queues explicitly. QEMU would default to one queue per vCPU, but a device state loads
	// only into a device with the same number of queues.
	device := pciDevice(specs.DriverVirtioBlk, fmt.Sprintf("vd%d", n), slotDisk+n, d.Removable)
	return []string{"-device", fmt.Sprintf("%s,drive=%s,num-queues=%d,%s,%s%s", device, top, max(s.Queues, 1), rest, errorPolicy(s, d), diskOptions(s))}
}

// attachmentPrefix starts the ID and the node name of each attached disk.
const attachmentPrefix = "stored"

func attachmentID(a specs.Attachment) string { return fmt.Sprint(attachmentPrefix, a.Slot) }

// attachmentArguments returns the QEMU arguments of an attached disk. QEMU waits a moment for an agent that is starting.
func attachmentArguments(s specs.Spec, a specs.Attachment, l Layout) []string {
	backend := "driver=nbd,server.type=unix,server.path=" + escapeOption(l.AttachmentSocket(a.Slot)) + ",reconnect-delay=10,open-timeout=10"
	if a.Snapshot == "" { // in a dry run
		backend = "driver=null-co"
	}
	id := attachmentID(a)
	node := fmt.Sprintf("%s,node-name=%s-node,read-only=on", backend, id)
	if a.IsOnUSB() { // the tablet has port 1
		device := fmt.Sprintf("usb-storage,id=%s,bus=usb0.0,port=%d,drive=%[1]s-node,serial=%[3]s,removable=on", id, a.Slot+1, escapeOption(a.Name))
		return []string{"-blockdev", node, "-device", device}
	}

	device := pciDevice(specs.DriverVirtioBlk, id, slotAttachment+a.Slot-1, true)
	return []string{
		"-blockdev", node,
		"-device", fmt.Sprintf("%s,drive=%s-node,num-queues=1,serial=%s,rerror=report%s", device, id, escapeOption(a.Name), queueOptions(s)),
	}
}

// bootIndex returns a device's bootindex. Devices named in Spec.Boot come first; the others keep
// the default order of disks, then CD-ROMs. An installer therefore boots only while the disk is
// empty.
func bootIndex(s specs.Spec, name string, position int) int {
	rank := slices.Index(s.Boot, name)
	if rank < 0 {
		rank = len(s.Boot)
	}
	return rank*(specs.MaxDisks+specs.MaxCDROMs) + position + 1
}

// errorPolicy returns the device options that pause the guest when a disk request fails, so that the
// guest does not see the error and can fail over. A read error reaches an unprotected guest, which
// could otherwise never get past a bad sector.
func errorPolicy(s specs.Spec, d specs.Disk) string {
	if s.Protection.Level == specs.ProtectNone && !d.IsShared() {
		return "werror=stop"
	}
	return "werror=stop,rerror=stop"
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
		// romfile is empty because a saved device state omits option ROMs, so all hosts would need
		// identical ROM files.
		"-device", pciDevice(driver, fmt.Sprintf("net%d", i), slotNIC+i, n.Removable) +
			fmt.Sprintf(",netdev=n%d,mac=%s,romfile=%s", i, n.MAC, options),
	}
}

// tapOptions returns the options of the i-th NIC's tap backend.
func tapOptions(s specs.Spec, i int, o StartOptions) string {
	options := ",vhost=off"
	if s.NICHasVhost(i) && !o.NoVhost {
		options = ",vhost=on"
	}
	if n := s.NICQueues(i); n > 1 {
		options += fmt.Sprintf(",queues=%d", n)
	}
	return options
}

// nicOptions returns the options of the i-th NIC's device. They affect the device state.
func nicOptions(s specs.Spec, i int) (options string) {
	if s.NICs[i].Model == specs.ModelE1000E {
		return ""
	}
	if !s.NICHasVhost(i) {
		return offloadOptions(s, i) + queueOptions(s)
	}
	if n := s.NICQueues(i); n > 1 {
		options = fmt.Sprintf(",mq=on,vectors=%d", 2*n+2)
	}
	// vhost-net offers queue reset only from Linux 6.2, so a guest that uses it could not be resumed
	// on a host with an older kernel.
	if specs.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		options += ",queue_reset=off"
	}
	return options + offloadOptions(s, i) + virtioOptions(s)
}

// offloadOptions turns off the offloads of the i-th NIC that depend on the host's kernel.
func offloadOptions(s specs.Spec, i int) (options string) {
	if s.MachineOffersUSO() && (s.NoUDPOffloads || s.NICHasVhost(i)) {
		options += ",host_uso=off,guest_uso4=off,guest_uso6=off"
	}
	if s.MachineOffersTunnelOffloads() && s.NoUDPOffloads {
		options += ",host_tunnel=off,host_tunnel_csum=off,guest_tunnel=off,guest_tunnel_csum=off"
	}
	return options
}

// virtioOptions returns the options that every virtio device gets. QEMU 10 refuses them as -global.
func virtioOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",disable-modern=on"
	}
	return ""
}

// queueOptions returns the options of a disk, or of a NIC without vhost-net. Each pause removes and recreates an
// ioeventfd for each queue, which costs a guest with frequent checkpoints more than it saves.
func queueOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",ioeventfd=off" + virtioOptions(s)
	}
	return ""
}

// diskOptions returns the options of a disk from which the guest may boot. Stable QEMU releases since the fix of
// CVE-2026-50626 give each queue 1,024 entries. A legacy driver has to accept that size, and SeaBIOS cannot. Any
// host may get that fix at any time, so the choice does not depend on today's QEMU.
func diskOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy && s.Firmware != specs.FirmwareUEFI && s.Kernel == "" {
		return ",ioeventfd=off"
	}
	return queueOptions(s)
}

// serialBusOptions returns the options of the guest agent's virtio-serial bus. With ioeventfd, each pause
// would remove and recreate one for each of its 64 queues. Neither the guest nor its state shows that option.
func serialBusOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",ioeventfd=off,max_ports=2" + virtioOptions(s)
	}
	return ",ioeventfd=off"
}

// rngOptions returns the options of the virtio RNG, which has an ioeventfd since QEMU 7.2.
func rngOptions(s specs.Spec) string {
	if specs.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		return ",ioeventfd=off" + virtioOptions(s)
	}
	return virtioOptions(s)
}
