package convert

// knownSetting is a row of knownSettings. It has either a phrase for the list of what is left out, or a reason.
type knownSetting struct {
	omitted   string
	isCounted bool // each match is a device of its own
	reason    string
	// Each of keys counts below each of under. A 0 stands for any number. KEY=A|B matches only those values, and a final * also
	// matches all below the key.
	under, keys string
}

// The reasons why a setting needs no mention.
const (
	bookkeeping = "it is a record of the source's own, which no guest sees"
	layout      = "vmctl lays out its own chipset, controllers and addresses"
	tuning      = "it tunes how the source ran the guest, and vmctl has its own values"
	sameHere    = "every imported guest has that"
	turnedOff   = "it turns off what an imported guest does not have either"
	toolsOnly   = "it concerns only the source's guest tools, or its window on a desktop"
	impliedBy   = "it follows from a setting that is taken, or from the image"
)

// The parents that several rows share.
const (
	vmxDrives      = "vmx.scsi0:0 vmx.sata0:0 vmx.ide0:0 vmx.nvme0:0"
	vmxDriveShares = "vmx.sched.scsi0:0 vmx.sched.sata0:0 vmx.sched.ide0:0 vmx.sched.nvme0:0"
	proxmoxDrives  = "proxmox.scsi0 proxmox.sata0 proxmox.ide0 proxmox.virtio0"
	ovfItems       = "Item StorageItem EthernetPortItem"
	ovfGuests      = "VirtualSystem Content VirtualSystemCollection"
)

// knownSettings explains the settings that no reader takes. The first row that matches counts. A setting that is in no row is
// listed by its own name.
var knownSettings = []knownSetting{
	// libvirt
	{reason: bookkeeping, under: "domain", keys: "@id resource/* seclabel/* devices/emulator memory/@dumpCore"},
	{reason: bookkeeping, under: "devices/disk devices/interface devices/tpm devices/input", keys: "alias/@name"},
	{reason: bookkeeping, under: "devices", keys: `disk/source/@index disk/source/@pool disk/source/seclabel/*
		interface/source/@portid interface/target/@dev`},
	{reason: layout, under: "domain", keys: "os/type/@machine devices/controller/* devices/tpm/@model devices/input/@bus"},
	{reason: layout, under: "devices/disk/address devices/interface/address devices/input/address", keys: `@type @domain @controller
		@bus @slot @function @multifunction @target @unit @port`},
	{reason: tuning, under: "domain", keys: "@type vcpu/@placement iothreads clock/timer/* features/hyperv/* os/bootmenu/*"},
	{reason: tuning, under: "devices/disk/driver", keys: "@name @cache @io @discard @detect_zeroes @iothread @queues @error_policy"},
	{reason: tuning, under: "devices/interface", keys: "driver/@name driver/@queues source/@mode=bridge"},
	{reason: tuning, under: "devices", keys: "memballoon/* video/model/@type video/model/@ram video/model/@vram video/model/@vgamem"},
	{reason: sameHere, under: "domain", keys: `os/type=hvm os/type/@arch=x86_64|i686 os/boot/@dev=hd on_poweroff=destroy on_reboot=restart
		on_crash=destroy|restart features/acpi features/apic features/pae features/smm/@state`},
	{reason: sameHere, under: "devices", keys: `rng/* panic/* graphics/* input/@type=mouse|keyboard disk/@device=disk interface/link/@state=up
		video/model/@heads=1 video/model/@primary video/address/* video/alias/*`},
	{reason: turnedOff, under: "domain", keys: `pm/suspend-to-mem/@enabled=no pm/suspend-to-disk/@enabled=no
		devices/video/model/acceleration/@accel3d=no devices/interface/vlan/@trunk=no`},
	{reason: toolsOnly, under: "domain", keys: "features/vmport/@state devices/audio/*"},
	{reason: impliedBy, under: "domain/os", keys: `@firmware=bios loader loader/@type loader/@readonly loader/@secure loader/@format
		nvram/@type nvram/@format nvram/@template nvram/@templateFormat boot/@dev=cdrom|fd smbios/@mode`},
	{reason: impliedBy, under: "devices", keys: `disk/@type disk/driver/@type disk/backingStore/* interface/@type=bridge|network|direct
		interface/source/@network tpm/backend/@version=2.0 tpm/backend/active_pcr_banks/* tpm/backend/profile/*`},
	{omitted: omittedHostDevice, isCounted: true, under: "devices", keys: "hostdev/*"},
	{omitted: omittedSharedDirectory, isCounted: true, under: "devices", keys: "filesystem/*"},
	{omitted: omittedSound, under: "devices", keys: "sound/*"},
	{omitted: omittedParallel, isCounted: true, under: "devices", keys: "parallel/*"},
	{omitted: omittedWatchdog, under: "devices", keys: "watchdog/*"},
	{omitted: omittedSharedMemory, under: "devices", keys: "shmem/*"},
	{omitted: omitted3D, under: "devices", keys: "video/model/acceleration/@accel3d"},
	{omitted: "USB redirection", under: "devices", keys: "redirdev/* redirfilter/*"},
	{omitted: "a smart card reader", under: "devices", keys: "smartcard/*"},
	{omitted: "a vsock device", under: "devices", keys: "vsock/*"},
	{omitted: "a memory module", isCounted: true, under: "devices", keys: "memory/*"},
	{omitted: omittedReadOnly, isCounted: true, under: "devices/disk", keys: "readonly"},
	{omitted: omittedDiskLimit, under: "domain", keys: "blkiotune/* devices/disk/iotune/*"},
	{omitted: omittedNICLimit, under: "devices/interface", keys: "bandwidth/*"},
	{omitted: omittedMTU, under: "devices/interface", keys: "mtu/@size"},
	{omitted: "firewall rules", under: "devices/interface", keys: "filterref/*"},
	{omitted: omittedCPUModel, under: "domain", keys: "cpu/*"},
	{omitted: omittedQEMUArguments, under: "domain", keys: "commandline/*"},
	{omitted: omittedSMBIOS, under: "domain", keys: "sysinfo/*"},
	{omitted: "CPU pinning and limits", under: "domain", keys: "cputune/* vcpu/@cpuset"},
	{omitted: "NUMA placement", under: "domain", keys: "numatune/*"},
	{omitted: "memory limits", under: "domain", keys: "memtune/*"},
	{omitted: "its memory backing, such as huge pages", under: "domain", keys: "memoryBacking/*"},
	{omitted: "memory encryption", under: "domain", keys: "launchSecurity/*"},
	{omitted: "direct kernel boot (`vmctl vm create --kernel FILE --image DISK` keeps it)", under: "domain/os", keys: "kernel initrd cmdline"},

	// VMware's keys, in a .vmx file or an OVF
	{reason: bookkeeping, under: "vmx", keys: `encoding config.version config.readonly=false virtualhw.* nvram extendedconfigfile workingdir
		cleanshutdown softpoweroff uuid.location uuid.action vc.uuid viv.moid vm.createdate vm.genidx guestosaltname guestos.detailed.data
		guestinfo.detailed.data guestinfo.appinfo guestinfo.vmtools.* guestinfo.vmware.* vmware.tools.* toolsinstallmanager.*
		migrate.* vmotion.* ftcpt.* replay.* snapshot.action snapshot.maxsnapshots log.* vmxstats.filename sched.swap.* numa.autosize.*
		hostcpuid.* guestcpuid.* usercpuid.* evccompatibilitymode monitor.phys_bits_used deploymentplatform invmteam ctkenabled
		cpuid.corespersocket.cookie guest.commands.*`},
	{reason: bookkeeping, under: vmxDrives, keys: "redo ctkenabled"},
	{reason: bookkeeping, under: "vmx.ethernet0", keys: `addresstype generatedaddressoffset externalid bsdname displayname
		dvs.switchid dvs.portid dvs.connectionid opaquenetwork.type`},
	{reason: layout, under: "vmx", keys: `pcibridge0.* pcibridge0:0.* vmci0.* vmci.* hpet0.present chipset.* motherboardlayout slotinfo.*
		ethernet0.pcislotnumber svga.* videoramsizeinkb graphicsmemorysizeinkb useautodetect use3drenderer
		usb:0.* usb_xhci:0.* ehci.* ehcienabled`},
	{reason: layout, under: "vmx.scsi0 vmx.sata0 vmx.ide0 vmx.nvme0", keys: "present virtualdev pcislotnumber saswwid subnqnuuid"},
	{reason: tuning, under: "vmx", keys: `sched.cpu.units memtrimrate memallowautoscaledown disable_acceleration bios.bootdelay bios.bootretry.*
		backing.writethrough uptcompatibilityenabled uptv2enabled ethernet0.uptcompatibility ethernet0.rxdataringenabled
		cpuallocation.shares.shares buslogic.nodriver`},
	{reason: tuning, under: vmxDrives, keys: "writethrough"},
	{reason: sameHere, under: "vmx", keys: `ethernet0.startconnected=true sched.cpu.affinity=all sched.cpu.latencysensitivity=normal
		sched.cpu.shares=normal sched.mem.shares=normal ethernet0.shares=normal shareslevel=normal cpuallocation.shares.level=normal
		sched.cpu.min=0 sched.mem.min=0 sched.mem.minsize=0 sched.cpu.max=unlimited sched.mem.max=unlimited scsi0.sharedbus=none
		numdisplays=1 simultaneousthreads=1 cpuid.corespersocket=1 virtualdiskformat=native_512 remotedisplay.*`},
	{reason: sameHere, under: vmxDrives, keys: "present=true startconnected=true mode=persistent|independent-persistent"},
	{reason: sameHere, under: vmxDriveShares, keys: "shares=normal throughputcap=off"},
	{reason: turnedOff, under: "vmx", keys: `templatevm=false uefi.secureboot.enabled=false bootoptions.efisecurebootenabled=false
		vcpu.hotadd=false mem.hotadd=false cpuhotaddenabled=false cpuhotremoveenabled=false memoryhotaddenabled=false
		vhv.enable=false nestedhvenabled=false vvtd.enable=false flags.vvtdenabled=false flags.vbsenabled=false vpmc.enable=false vpmcenabled=false
		mks.enable3d=false enable3dsupport=false enablemptsupport=false virtualich7mpresent=false virtualsmcpresent=false guestreadonly=false
		sevenabled=false sevsnpenabled=false tdxenabled=false sgxinfo.epcsize=0 sgxinfo.flcmode=unlocked fixedpassthruhotplugenabled=false
		allowunrestrictedcommunication=false cbrc.cacheenable=false tools.synctime=false|0 tools.synctimewithhost=false`},
	{reason: toolsOnly, under: "vmx", keys: `tools.upgrade.policy tools.toolsupgradepolicy tools.remindinstall tools.guest.* tools.guestlib.*
		tools.setinfo.* tools.afterpoweron tools.afterresume tools.beforeguestshutdown tools.beforegueststandby tools.synctimewithhostallowed
		toolscripts.* time.synchronize.* powertype.* poweropinfo.* isolation.* hgfs.* gui.* proxyapps.* msg.autoanswer messagebus.*
		connectable.allowguestcontrol wakeonlanenabled`},
	{reason: toolsOnly, under: "vmx.ethernet0", keys: "allowguestconnectioncontrol wakeonpcktrcv linkstatepropagation.enable"},
	{reason: toolsOnly, under: vmxDrives, keys: "allowguestconnectioncontrol"},
	{reason: impliedBy, under: "vmx.ethernet0", keys: "generatedaddress connectiontype=bridged vnet pvnid networkname"},
	{reason: impliedBy, under: vmxDrives, keys: "devicetype=disk|scsi-harddisk|ata-harddisk"},
	{omitted: omittedLimits, under: "vmx", keys: `sched.cpu.min sched.cpu.max sched.cpu.shares sched.mem.min sched.mem.minsize sched.mem.max
		sched.mem.shares cpuallocation.shares.level`},
	{omitted: omittedDiskLimit, under: vmxDriveShares, keys: "shares throughputcap"},
	{omitted: omittedNonPersistent, under: vmxDrives, keys: "mode=nonpersistent|independent-nonpersistent"},
	{omitted: omittedMemory, under: "vmx", keys: "checkpoint.vmstate"},
	{omitted: omittedNesting, under: "vmx", keys: "vhv.enable nestedhvenabled"},
	{omitted: omitted3D, under: "vmx", keys: "mks.enable3d enable3dsupport"},
	{omitted: omittedSockets, under: "vmx", keys: "cpuid.corespersocket"},
	{omitted: "hot-plugging of CPUs or memory", under: "vmx", keys: "vcpu.hotadd mem.hotadd cpuhotaddenabled cpuhotremoveenabled memoryhotaddenabled"},
	{omitted: "time synchronization by VMware Tools", under: "vmx", keys: "tools.synctime tools.synctimewithhost"},
	{omitted: "its disks' UUIDs", under: "vmx", keys: "disk.enableuuid=true"},

	// OVF
	{reason: bookkeeping, keys: "Info/*"},
	{reason: bookkeeping, under: "Envelope", keys: `@version @lang @buildId @schemaLocation Strings/* References/Strings/* NetworkSection/*
		DeploymentOptionSection/*`},
	{reason: bookkeeping, under: ovfGuests, keys: "@id @type Name/@msgid"},
	{reason: bookkeeping, under: "VirtualSystemCollection", keys: "Name AnnotationSection/*"},
	{reason: bookkeeping, under: "ProductSection", keys: `@class @instance @required Product/* Vendor/* Version FullVersion ProductUrl VendorUrl
		AppUrl Icon/* Category/*`},
	{reason: bookkeeping, under: "VirtualHardwareSection Section", keys: "@required @id @type System/* Network/*"},
	{reason: bookkeeping, under: "DiskSection AnnotationSection BootOrderSection CoresPerSocket", keys: "@required Annotation/@msgid"},
	{reason: bookkeeping, under: ovfItems, keys: "@required Caption/* Description/* ElementName/* InstanceID InstanceId"},
	{reason: layout, under: ovfItems, keys: "Parent Address AddressOnParent BusNumber ResourceSubType"},
	{reason: sameHere, under: ovfItems, keys: "AutomaticAllocation Limit=-1|0 Reservation=0 CoresPerSocket=1"},
	{reason: impliedBy, under: ovfItems, keys: "@configuration @bound AllocationUnits VirtualQuantity VirtualQuantityUnits Type"},
	{reason: impliedBy, under: "Item/HostResource", keys: "@capacity @busType @busSubType"},
	{reason: impliedBy, under: "Envelope", keys: "References/File/*"},
	{reason: impliedBy, under: "DiskSection/Disk Section/Disk", keys: "@diskId @format @populatedSize @uuid @size @volume-format"},
	{reason: impliedBy, under: "OperatingSystemSection", keys: "@id @version @required Description/* OSType/*"},
	{reason: impliedBy, under: "VirtualHardwareSection", keys: "@transport"},
	{reason: impliedBy, under: "BootOrderSection", keys: "@instanceId @type=disk|cdrom|floppy"},
	{omitted: omittedLimits, under: ovfItems, keys: "Limit Reservation Weight"},
	{omitted: omittedLimits, under: ovfGuests, keys: "ResourceAllocationSection/*"},
	{omitted: omittedSockets, under: "Item", keys: "CoresPerSocket"},
	{omitted: omittedProperties, under: "ProductSection", keys: "Property/*"},
	{omitted: omittedProperties, under: "Envelope " + ovfGuests, keys: "IpAssignmentSection/* InstallSection/*"},
	{omitted: "its licence agreement", under: ovfGuests, keys: "EulaSection/*"},
	{omitted: "the start order of the vApp", under: ovfGuests, keys: "StartupSection/*"},

	// VirtualBox
	{reason: bookkeeping, under: "VirtualBox", keys: "@version"},
	{reason: bookkeeping, under: "Machine", keys: `@version @required @snapshotFolder @lastStateChange @currentSnapshot @currentStateModified
		@aborted @nameSync Hardware/@version Groups/* MediaRegistry/*`},
	{reason: layout, under: "Hardware", keys: "Chipset/* HPET/* Display/@controller Display/@VRAMSize Network/Adapter/@slot HID/@Keyboard HID/@Pointing"},
	{reason: layout, under: "Machine", keys: "Platform/Chipset/* Platform/x86/HPET/*"},
	{reason: layout, under: "StorageController", keys: `@name @type @PortCount @Instance @Bootable @IDE0MasterEmulationPort @IDE0SlaveEmulationPort
		AttachedDevice/@port AttachedDevice/@device AttachedDevice/@hotpluggable`},
	{reason: tuning, under: "CPU", keys: `HardwareVirtEx/* HardwareVirtExNestedPaging/* HardwareVirtExVPID/* HardwareVirtExUX/*
		HardwareVirtExLargePages/* HardwareVirtForce/* PAE/* LongMode/* X2APIC/*`},
	{reason: tuning, under: "Hardware", keys: `Memory/@PageFusion Paravirt/* IO/IoCache/* Network/Adapter/@speed Network/Adapter/NAT/DNS/*
		Network/Adapter/NAT/Alias/* Guest/@statisticsUpdateInterval`},
	{reason: tuning, under: "Hardware/BIOS Hardware/Firmware", keys: "IOAPIC/* Logo/* BootMenu/* PXEDebug/* SmbiosUuidLittleEndian/* AutoSerialNumGen/*"},
	{reason: tuning, under: "StorageController", keys: "@useHostIOCache AttachedDevice/@nonrotational AttachedDevice/@discard"},
	{reason: sameHere, under: "Machine", keys: "Platform/@architecture=x86"},
	{reason: sameHere, under: "Hardware", keys: `BIOS/ACPI/@enabled=true BIOS/TimeOffset/@value=0 Display/@monitorCount=1 Network/Adapter/@cable=true
		Boot/Order/@position Boot/Order/@device=HardDisk|DVD|Floppy|None RemoteDisplay/*`},
	{reason: turnedOff, under: "Hardware", keys: `CPU/@hotplug=false CPU/NestedHWVirt/@enabled=false Display/@accelerate3D=false
		Display/@accelerate2DVideo=false Guest/@memoryBalloonSize=0 EmulatedUSB/CardReader/@enabled=false TrustedPlatformModule/@type=None
		Network/Adapter/DisabledModes/* Network/Adapter/NAT/@localhost-reachable=false`},
	{reason: toolsOnly, under: "Hardware", keys: "GuestProperties/* Clipboard/* DragAndDrop/* VideoCapture/* Recording/* Frontend/*"},
	{reason: toolsOnly, under: "Machine", keys: "Recording/*"},
	{omitted: omittedSnapshots, under: "Machine", keys: "Snapshot/*"},
	{omitted: omittedMemory, under: "Machine", keys: "@stateFile"},
	{omitted: omittedOldTPM, under: "Hardware", keys: "TrustedPlatformModule/@type=v1_2"},
	{omitted: omittedSharedDirectory, isCounted: true, under: "Hardware", keys: "SharedFolders/SharedFolder/*"},
	{omitted: omittedUSB, under: "Hardware", keys: "USB/Controllers/Controller/* USB/DeviceFilters/DeviceFilter/*"},
	{omitted: omittedHostDevice, isCounted: true, under: "Hardware", keys: "HostPci/Devices/Device/*"},
	{omitted: omitted3D, under: "Hardware", keys: "Display/@accelerate3D"},
	{omitted: omittedNesting, under: "CPU", keys: "NestedHWVirt/@enabled"},
	{omitted: omittedLimits, under: "CPU", keys: "@executionCap"},
	{omitted: "its bandwidth groups", under: "Hardware", keys: "IO/BandwidthGroups/BandwidthGroup/*"},
	{omitted: "forwarded ports", under: "Adapter", keys: "NAT/Forwarding/*"},
	{omitted: "its way through NAT to the host's own services", under: "Adapter", keys: "NAT/@localhost-reachable"},

	// Proxmox VE
	{reason: bookkeeping, under: "proxmox", keys: "meta digest parent lock runningcpu runningmachine [backup] [special] smbios0.base64"},
	{reason: layout, under: "proxmox", keys: "scsihw machine machine.type vga=std|qxl|cirrus|vmware|virtio vga.memory"},
	{reason: tuning, under: proxmoxDrives, keys: "aio cache discard iothread queues ssd detect_zeroes"},
	{reason: tuning, under: "proxmox", keys: "net0.queues agent.fstrim_cloned_disks"},
	{reason: sameHere, under: "proxmox", keys: "arch=x86_64 agent=0|1 agent.enabled agent.type=virtio rng0 kvm=1 acpi=1 reboot=1 boot=c|cd|dc"},
	{reason: sameHere, under: proxmoxDrives, keys: "media=disk backup=1 replicate=1"},
	{reason: turnedOff, under: "proxmox", keys: `numa=0 balloon=0 onboot=0 template=0 protection=0 tablet=0 vmgenid=0 cpulimit=0 hotplug=0
		net0.firewall=0 net0.link_down=0 efidisk0.pre-enrolled-keys=0`},
	{reason: turnedOff, under: proxmoxDrives, keys: "ro=0"},
	{reason: impliedBy, under: "proxmox", keys: "bootdisk efidisk0.efitype efidisk0.size efidisk0.format tpmstate0.size"},
	{reason: impliedBy, under: proxmoxDrives, keys: "format"},
	{reason: sameHere, under: "firewall", keys: "dhcp=1 ndp=1 radv=1 macfilter=1"},
	{reason: turnedOff, under: "firewall", keys: "ipfilter=0 log_level_in=nolog log_level_out=nolog"},
	{omitted: omittedHostDevice, isCounted: true, under: "proxmox", keys: "hostpci0 usb0"},
	{omitted: omittedSharedDirectory, isCounted: true, under: "proxmox", keys: "virtiofs0"},
	{omitted: omittedParallel, isCounted: true, under: "proxmox", keys: "parallel0"},
	{omitted: omittedSound, under: "proxmox", keys: "audio0"},
	{omitted: omittedWatchdog, under: "proxmox", keys: "watchdog"},
	{omitted: omittedSharedMemory, under: "proxmox", keys: "ivshmem"},
	{omitted: omittedQEMUArguments, under: "proxmox", keys: "args"},
	{omitted: omittedCPUModel, under: "proxmox", keys: "cpu"},
	{omitted: omittedBalloon, under: "proxmox", keys: "balloon shares"},
	{omitted: omittedMemory, under: "proxmox", keys: "vmstate"},
	{omitted: omittedSnapshots, under: "proxmox", keys: "[snapshot]"},
	{omitted: omittedSMBIOS, under: "proxmox.smbios0", keys: "manufacturer product version serial sku family"},
	{omitted: omittedNICLimit, under: "proxmox", keys: "net0.rate"},
	{omitted: omittedMTU, under: "proxmox", keys: "net0.mtu"},
	{omitted: omittedReadOnly, isCounted: true, under: proxmoxDrives, keys: "ro"},
	{omitted: omittedDiskLimit, under: proxmoxDrives, keys: `bps bps_rd bps_wr mbps mbps_rd mbps_wr mbps_max mbps_rd_max mbps_wr_max
		iops iops_rd iops_wr iops_max iops_rd_max iops_wr_max`},
	{omitted: "its pending changes", under: "proxmox", keys: "[pending]"},
	{omitted: "booting from the network", under: "proxmox", keys: "boot=n|cn|nc|dn|nd|cdn|cnd|dcn|dnc|ncd|ndc"},
	{omitted: "autostart with the host", under: "proxmox", keys: "onboot"},
	{omitted: "its start order", under: "proxmox", keys: "startup"},
	{omitted: "a hook script", under: "proxmox", keys: "hookscript"},
	{omitted: "CPU pinning", under: "proxmox", keys: "affinity"},
	{omitted: "NUMA placement", under: "proxmox", keys: "numa numa0"},
	{omitted: "huge pages", under: "proxmox", keys: "hugepages"},
	{omitted: "settings for cloud-init", under: "proxmox", keys: `ipconfig0 ciuser cipassword cicustom citype ciupgrade sshkeys nameserver
		searchdomain`},
}
