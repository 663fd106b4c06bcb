package convert

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// ovfEnvelope is what the guests of an OVF descriptor share.
type ovfEnvelope struct {
	files, disks []*setting
	properties   map[string]string // default values by key
	isAttached   map[*setting]bool // of the disks
}

// CIM resource types of an item.
const (
	resourceCPU, resourceMemory               = 3, 4
	resourceIDE, resourceSCSI                 = 5, 6
	resourceNIC                               = 10
	resourceFloppy, resourceCD                = 14, 15
	resourceDVD, resourceDisk                 = 16, 17
	resourceSATA                              = 20
	resourceSerial, resourceParallel          = 21, 22
	resourceUSB, resourceVideo, resourceAudio = 23, 24, 35
	resourceOther                             = 1
	resourceNVRAM                             = 0x8000 // VirtualBox only
)

// ovfSections returns the sections of a kind. OVF 0.9 and oVirt, whose format virt-v2v also writes, give the kind as an attribute.
func ovfSections(parent *setting, kind string) []*setting {
	others := slices.DeleteFunc(parent.all("Section"), func(s *setting) bool { return !strings.HasSuffix(s.peek("@type"), kind+"_Type") })
	return append(parent.all(kind), others...)
}

func readOVF(root *setting, selector string) (g SourceGuest, err error) {
	var members vAppMembers
	members.collect(root)
	system, omitted, err := members.pick(selector)
	if err != nil {
		return g, err
	}

	g = SourceGuest{DescriptionFormat: "OVF", Name: system.take("Name", "@id"), Description: system.take("Description"), OmittedFeatures: omitted}
	for _, section := range ovfSections(system, "AnnotationSection") {
		g.Description = strings.TrimSpace(g.Description + "\n" + section.take("Annotation"))
	}
	for _, section := range ovfSections(system, "OperatingSystemSection") {
		g.OS = section.take("@osType", "OSType", "Description")
	}

	hardware, err := g.pickOVFHardware(system)
	if err != nil {
		return g, err
	}
	g.addVMwareBoard(vmwareKeysOf(hardware))
	items := g.pickOVFItems(root, hardware)
	if machine := system.at("Machine"); machine != nil {
		g.addEmbeddedVBox(machine, items)
	}

	e := ovfEnvelope{
		files: root.all("References/File"), disks: slices.Concat(root.all("DiskSection/Disk"), root.all("Section/Disk")),
		properties: map[string]string{}, isAttached: map[*setting]bool{},
	}
	for _, p := range slices.Concat(members.properties, system.all("ProductSection/Property")) {
		e.properties[p.peek("@key")] = p.peek("@value")
	}
	if err := e.addDisks(&g, items, system.all("BootOrderSection")); err != nil {
		return g, err
	}
	if err := e.addItems(&g, items); err != nil {
		return g, err
	}

	for _, d := range e.disks {
		switch {
		case e.isAttached[d]:
		case len(members.guests) > 1:
			d.dismiss() // it belongs to another guest
		default:
			g.omit(d, "a disk that is not attached")
		}
	}
	return g, nil
}

func (g *SourceGuest) pickOVFHardware(system *setting) (*setting, error) {
	sections := ovfSections(system, "VirtualHardwareSection")
	if len(sections) == 0 {
		return nil, fmt.Errorf("%w: it does not describe the guest's hardware", errBadDescription)
	}
	if len(sections) > 1 {
		g.Notes = append(g.Notes, fmt.Sprintf("it describes its hardware for %d platforms, and the first is used", len(sections)))
	}

	for _, other := range sections[1:] {
		other.dismiss()
	}
	return sections[0], nil
}

// vmwareKeysOf rewrites VMware's extensions in a section or an item into the keys that a .vmx file would have.
func vmwareKeysOf(parent *setting) *setting {
	keys := &setting{name: vmxRoot, hasKeys: true}
	for _, entry := range slices.Concat(parent.all("ExtraConfig"), parent.all("Config")) {
		keys.set(strings.ToLower(entry.peek("@key")), entry.peek("@value"))
		entry.dismiss()
	}
	return parent.add(keys)
}

// pickOVFItems returns the items of the default deployment option.
func (g *SourceGuest) pickOVFItems(root, hardware *setting) (items []*setting) {
	options, chosen := root.all("DeploymentOptionSection/Configuration"), ""
	for i, option := range options {
		if i == 0 || isOneOf(option.peek("@default"), "true", "1") {
			chosen = option.peek("@id")
		}
	}
	if len(options) > 1 {
		g.Notes = append(g.Notes, fmt.Sprintf("it has %d deployment options, and the default, %.40q, is used", len(options), chosen))
	}

	for _, item := range slices.Concat(hardware.all("Item"), hardware.all("StorageItem"), hardware.all("EthernetPortItem")) {
		only := strings.Fields(item.peek("@configuration"))
		if isOneOf(item.peek("@bound"), "min", "max") || (len(only) > 0 && !slices.Contains(only, chosen)) {
			item.dismiss()
			continue
		}
		vmwareKeysOf(item)
		items = append(items, item)
	}
	return items
}

// addEmbeddedVBox reads the description in its own format that VirtualBox adds to an OVF. Where both have a device, the more
// exact one counts.
func (g *SourceGuest) addEmbeddedVBox(machine *setting, items []*setting) {
	for _, path := range []string{
		"@name", "@OSType", "StorageControllers", "Hardware/StorageControllers", "Hardware/Memory/@RAMSize", "Hardware/CPU/@count", "Platform/CPU/@count",
		"Hardware/BIOS/NVRAM", "Hardware/Firmware/NVRAM", "Hardware/NVRAM",
	} {
		machine.at(path).dismiss()
	}
	g.addVBoxMachine(machine)

	isRepeated := map[int]bool{
		resourceNIC:   len(g.NICs) > 0,
		resourceAudio: slices.Contains(g.OmittedFeatures, omittedSound),
		resourceUSB:   slices.Contains(g.OmittedFeatures, omittedUSB) || machine.at("Hardware/USB/Controllers/Controller") != nil,
	}
	for _, item := range items {
		if isRepeated[resourceOf(item)] {
			item.dismiss()
		}
	}
}

func resourceOf(item *setting) int { return parseCount(item.take("ResourceType")) }

// addItems adds all items but the disks.
func (e ovfEnvelope) addItems(g *SourceGuest, items []*setting) (err error) {
	hasCOM1 := false
	for _, item := range items {
		if item.isDismissed {
			continue
		}

		kind := strings.ToLower(item.peek("ResourceSubType"))
		switch resource := resourceOf(item); {
		case resource == resourceCPU:
			err = g.addOVFCPUs(item)
		case resource == resourceMemory:
			g.Memory, err = parseQuantity(item.take("VirtualQuantity"), item.take("AllocationUnits"), 1<<20)
		case resource == resourceNIC:
			g.addOVFNIC(item)
		case resource == resourceSerial:
			g.addSerialPort(item, !hasCOM1 && !strings.Contains(kind, "device"), "")
			hasCOM1 = true
		case resource == resourceNVRAM && item.peek("HostResource") != "":
			g.Board.Variables, err = e.resolveDisk(item.take("HostResource"))
			g.Board.Variables.Format = "raw"
		case resource == resourceOther && strings.Contains(kind, "tpm"):
			g.Board.TPM = true
		case omittedItem(resource, kind) != "":
			g.omit(item, omittedItem(resource, kind))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (g *SourceGuest) addOVFCPUs(item *setting) error {
	count, sockets, cores := item.take("VirtualQuantity"), item.take("num_of_sockets"), item.take("cpu_per_socket") // the last two are oVirt's
	g.CPUs = cmp.Or(parseCount(sockets)*max(1, parseCount(cores)), parseCount(count))
	g.dismissIfOneSocket(item.at("CoresPerSocket"))
	return checkCounts("VirtualQuantity", count, "sockets", sockets, "cores", cores)
}

func (g *SourceGuest) addOVFNIC(item *setting) {
	nic := NIC{MAC: item.take("Address", "MACAddress"), Network: item.take("Connection")}
	nic.Model = strings.TrimLeft(item.take("ResourceSubType"), "0123456789") // oVirt gives the model as a number
	nic.IsNAT = strings.EqualFold(nic.Network, natNetwork)
	g.addNIC(nic, false)

	if item.takeIf("AutomaticAllocation", "false") && len(g.NICs) <= maxDevices {
		g.Notes = append(g.Notes, fmt.Sprintf("NIC %d was not connected at power-on, but is connected here", len(g.NICs)))
	}
}

// omittedItem describes an item that is not imported. It returns "" for a disk, and for what every guest has.
func omittedItem(resource int, kind string) string {
	switch resource {
	case resourceFloppy:
		return omittedFloppy
	case resourceCD, resourceDVD:
		return omittedCDROM
	case resourceParallel:
		return omittedParallel
	case resourceUSB:
		return omittedUSB
	case resourceAudio:
		return omittedSound
	case resourceOther:
		switch {
		case strings.Contains(kind, "passthrough"):
			return omittedHostDevice
		case strings.Contains(kind, "sound"):
			return omittedSound
		case !strings.Contains(kind, "vmci"):
			return fmt.Sprintf("a device of type %.40q", kind)
		}
	case 0, resourceIDE, resourceSCSI, resourceSATA, resourceDisk, resourceVideo:
	default:
		return fmt.Sprint("a device of OVF resource type ", resource)
	}
	return ""
}

// addDisks adds the disks to g, sorted by bus, controller and address. Without an explicit boot
// order, the guest boots from the bus of the first disk in the OVF.
func (e ovfEnvelope) addDisks(g *SourceGuest, items, bootOrder []*setting) error {
	type attached struct {
		item                          *setting
		bus                           string
		busRank, address, first, unit int
	}
	controllers := map[string]*setting{}
	for _, item := range items {
		if ovfBus(item) != "" {
			controllers[ovfID(item)] = item
		}
	}

	var list []attached
	buses, parents := map[string]int{}, map[string]int{}
	for _, item := range items {
		if resourceOf(item) != resourceDisk {
			continue
		}
		if len(list) == maxDevices {
			return errTooManyDevices
		}

		parent := item.peek("Parent")
		bus := ovfBus(controllers[parent])
		buses[bus] = cmp.Or(buses[bus], len(buses)+1)
		parents[parent] = cmp.Or(parents[parent], len(parents)+1)
		address, unit := parseCount(controllers[parent].peek("Address")), parseCount(item.peek("AddressOnParent"))
		list = append(list, attached{item, bus, buses[bus], address, parents[parent], unit})
	}
	slices.SortStableFunc(list, func(a, b attached) int {
		return cmp.Or(a.busRank-b.busRank, a.address-b.address, a.first-b.first, a.unit-b.unit)
	})

	positions := map[string]int{}
	for i, a := range list {
		d, err := e.resolveDisk(a.item.take("HostResource"))
		if err != nil {
			return err
		}
		d.Bus = a.bus
		if a.bus != "" {
			d.Slot = fmt.Sprintf("%s%d:%d", a.bus, a.address, a.unit)
		}
		g.Disks = append(g.Disks, d)
		positions[ovfID(a.item)] = i
	}

	var bootable []int
	for _, b := range bootOrder { // VMware only
		if i, ok := positions[b.peek("@instanceId")]; ok && b.peek("@type") == "disk" {
			bootable = append(bootable, i)
		}
	}
	if len(bootable) > 0 {
		g.BootDisk = bootable[0]
	}
	if len(bootable) > 1 {
		g.omitBootDevices([]string{"a second disk"}, "")
	}
	return nil
}

// ovfID also knows the spelling of OVF 0.9.
func ovfID(item *setting) string {
	return firstNonEmpty(item.peek("InstanceID"), item.peek("InstanceId"))
}

// ovfBus returns the bus of a disk controller, or "" for any other item.
func ovfBus(item *setting) string {
	resource, kind := resourceOf(item), strings.ToLower(item.peek("ResourceSubType"))
	switch {
	case resource != resourceIDE && resource != resourceSCSI && resource != resourceSATA:
		return ""
	case strings.Contains(kind, "nvme"):
		return "nvme"
	case resource == resourceIDE:
		return "ide"
	case resource == resourceSCSI || strings.Contains(kind, "scsi") || strings.Contains(kind, "sas"):
		return "scsi"
	}
	return "sata"
}

// resolveDisk finds the disk for a HostResource: ovf:/disk/ID, /file/ID, or oVirt's file reference.
func (e ovfEnvelope) resolveDisk(resource string) (d Disk, err error) {
	reference := strings.TrimPrefix(resource, "ovf:")
	if strings.HasPrefix(reference, "//") { // OVF 0.9
		reference = reference[1:]
	}
	if file, isFile := strings.CutPrefix(reference, "/file/"); isFile {
		d.File, err = e.fileName(file)
		return d, err
	}

	id, isID := strings.CutPrefix(reference, "/disk/")
	key := "@fileRef"
	if isID {
		key = "@diskId"
	}
	i := slices.IndexFunc(e.disks, func(disk *setting) bool { return disk.peek(key) == id })
	if i < 0 {
		return d, fmt.Errorf("%w: the guest refers to a disk %.60q that is not defined", errBadDescription, resource)
	}

	disk := e.disks[i]
	e.isAttached[disk] = true
	if disk.peek("@parentRef") != "" {
		return d, fmt.Errorf("%w: disk %.60q is a differencing disk: remove the guest's snapshots on the source, and export it again",
			errBadDescription, disk.peek("@diskId"))
	}

	// A capacity of the form ${key} refers to an OVF property that is set at deployment. Use the property's
	// default. A disk with an image file needs no default, because the image has its own size.
	file, capacity := disk.take("@fileRef"), disk.take("@capacity")
	if property, ok := strings.CutPrefix(capacity, "${"); ok {
		if value, known := e.properties[strings.TrimSuffix(property, "}")]; known || file != "" {
			capacity = value
		}
	}
	d.Size, err = parseQuantity(capacity, disk.take("@capacityAllocationUnits"), 1)
	if err == nil && file != "" {
		d.File, err = e.fileName(file)
	}
	return d, err
}

func (e ovfEnvelope) fileName(idOrName string) (string, error) {
	for _, file := range e.files {
		name := file.peek("@href")
		if file.peek("@id") != idOrName && name != idOrName {
			continue
		}
		if parseCount(file.peek("@chunkSize")) > 0 {
			return "", fmt.Errorf("%w: disk %.60q is in several files: join them with cat, and remove chunkSize", errBadDescription, name)
		}
		return name, nil
	}
	return "", fmt.Errorf("%w: it does not say which file %.60q is", errBadDescription, idOrName)
}
