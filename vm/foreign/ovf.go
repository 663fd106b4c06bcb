package foreign

import (
	"cmp"
	"encoding/xml"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// envelope is an OVF. Names are those without a namespace: dialects differ in these. oVirt, for
// which virt-v2v writes too, has sections whose type is an attribute.
type envelope struct {
	Files    []ovfFile    `xml:"References>File"`
	Disks    []ovfDisk    `xml:"DiskSection>Disk"`
	Systems  []ovfSystem  `xml:"VirtualSystem"`
	Contents []ovfSystem  `xml:"Content"`
	Group    []ovfSystem  `xml:"VirtualSystemCollection>VirtualSystem"`
	Sections []ovfSection `xml:"Section"`
	Sizes    []struct {
		ID      string `xml:"id,attr"`
		Default string `xml:"default,attr"`
	} `xml:"DeploymentOptionSection>Configuration"`
}

type ovfFile struct {
	ID    string `xml:"id,attr"`
	Name  string `xml:"href,attr"`
	Chunk string `xml:"chunkSize,attr"`
}

type ovfDisk struct {
	ID       string `xml:"diskId,attr"`
	File     string `xml:"fileRef,attr"`
	Capacity string `xml:"capacity,attr"`
	Units    string `xml:"capacityAllocationUnits,attr"`
	Parent   string `xml:"parentRef,attr"`
}

type ovfSystem struct {
	ID       string       `xml:"id,attr"`
	Name     string       `xml:"Name"`
	OS       ovfOS        `xml:"OperatingSystemSection"`
	Hardware []ovfSection `xml:"VirtualHardwareSection"`
	Sections []ovfSection `xml:"Section"`
	Settings []struct{}   `xml:"ProductSection>Property"`
	// VirtualBox adds its own description, which alone has some of it.
	Machine *vboxMachine `xml:"Machine"`
}

type ovfOS struct {
	Type        string `xml:"osType,attr"` // VMware's
	VirtualBox  string `xml:"OSType"`
	Description string `xml:"Description"`
}

type ovfSection struct {
	Type        string    `xml:"type,attr"`
	Description string    `xml:"Description"`
	Disks       []ovfDisk `xml:"Disk"`
	Items       []ovfItem `xml:"Item"`
	Storage     []ovfItem `xml:"StorageItem"`
	Ethernet    []ovfItem `xml:"EthernetPortItem"`
	Config      []struct {
		Key   string `xml:"key,attr"`
		Value string `xml:"value,attr"`
	} `xml:"Config"`
}

type ovfItem struct {
	Resource   int      `xml:"ResourceType"`
	SubType    string   `xml:"ResourceSubType"`
	ID         string   `xml:"InstanceID"`
	Parent     string   `xml:"Parent"`
	Place      string   `xml:"AddressOnParent"`
	For        string   `xml:"configuration,attr"` // sizes of the guest that have it; empty: all
	Bound      string   `xml:"bound,attr"`
	Quantity   string   `xml:"VirtualQuantity"`
	Units      string   `xml:"AllocationUnits"`
	Host       []string `xml:"HostResource"`
	Connection []string `xml:"Connection"`
	Address    string   `xml:"Address"`
	MAC        string   `xml:"MACAddress"`     // oVirt's
	Kind       string   `xml:"Type"`           // oVirt's
	Sockets    string   `xml:"num_of_sockets"` // oVirt's
	Cores      string   `xml:"cpu_per_socket"` // oVirt's
}

// Resource types of an item, as CIM numbers them.
const (
	resourceCPU, resourceMemory          = 3, 4
	resourceIDE, resourceSCSI            = 5, 6
	resourceNIC                          = 10
	resourceFloppy, resourceCD           = 14, 15
	resourceDVD, resourceDisk            = 16, 17
	resourceSATA                         = 20
	resourceSerial, resourceParallel     = 21, 22
	resourceUSB, resourceVideo, resAudio = 23, 24, 35
	resourceOther                        = 1
)

func parseOVF(d *xml.Decoder, root xml.StartElement) (g Guest, err error) {
	var e envelope
	if err := d.DecodeElement(&e, &root); err != nil {
		return g, err
	}
	systems := append(append(e.Systems, e.Contents...), e.Group...)
	if len(systems) != 1 {
		var names []string
		for _, s := range systems[:min(len(systems), 10)] {
			names = append(names, firstOf(s.Name, s.ID))
		}
		return g, fmt.Errorf("%w: it has %d guests, not one: %q; export each by itself", ErrBad, len(systems), names)
	}
	s := systems[0]
	for _, section := range e.Sections {
		e.Disks = append(e.Disks, section.Disks...)
	}
	for _, section := range s.Sections {
		switch {
		case strings.HasSuffix(section.Type, "VirtualHardwareSection_Type"):
			s.Hardware = append(s.Hardware, section)
		case strings.HasSuffix(section.Type, "OperatingSystemSection_Type"):
			s.OS.Description = section.Description
		}
	}
	g = Guest{Kind: "OVF", Name: firstOf(s.Name, s.ID), System: firstOf(s.OS.Type, s.OS.VirtualBox, s.OS.Description)}
	if len(s.Settings) > 0 {
		g.Left = append(g.Left, "settings for its first start (vApp properties)")
	}
	if len(s.Hardware) == 0 {
		return g, fmt.Errorf("%w: it says nothing of the guest's hardware", ErrBad)
	}
	for _, c := range s.Hardware[0].Config {
		if strings.EqualFold(c.Key, "firmware") {
			g.Firmware = firmware(c.Value)
		}
	}
	if err := e.hardware(&g, s.Hardware[0]); err != nil {
		return g, err
	}
	if m := s.Machine; m != nil {
		g.UUID = strings.Trim(m.UUID, "{}")
		g.Firmware = firstOf(g.Firmware, firmware(m.Hardware.Firmware.Type))
		cards := m.cards()
		for i := range min(len(g.NICs), len(cards)) {
			if g.NICs[i].MAC = firstOf(g.NICs[i].MAC, cards[i].MAC); cards[i].Apart {
				g.NICs[i].Network, g.NICs[i].Apart = cards[i].Network, true
			}
		}
	}
	return g, nil
}

func (e envelope) hardware(g *Guest, section ovfSection) (err error) {
	items := e.chosen(slices.Concat(section.Items, section.Storage, section.Ethernet))
	buses := map[string]string{}
	for _, item := range items {
		switch item.Resource {
		case resourceIDE:
			buses[item.ID] = "ide"
		case resourceSCSI:
			buses[item.ID] = "scsi"
		case resourceSATA:
			buses[item.ID] = "sata"
		}
		if strings.Contains(strings.ToLower(item.SubType), "nvme") {
			buses[item.ID] = "nvme"
		}
	}
	for _, item := range items {
		switch item.Resource {
		case resourceCPU:
			g.CPUs = number(item.Quantity)
			if sockets := number(item.Sockets); sockets > 0 {
				g.CPUs = sockets * max(1, number(item.Cores))
			}
		case resourceMemory:
			if g.Memory, err = bytes(item.Quantity, item.Units, 1<<20); err != nil {
				return err
			}
		case resourceNIC:
			card := NIC{MAC: firstOf(item.Address, item.MAC)}
			if len(item.Connection) > 0 {
				card.Network = item.Connection[0]
			}
			g.NICs = append(g.NICs, card)
		case resourceDisk:
			host := ""
			if len(item.Host) > 0 {
				host = item.Host[0]
			}
			d, err := e.disk(host)
			if err != nil {
				return err
			}
			d.Bus = buses[item.Parent]
			g.Disks = append(g.Disks, d)
		default:
			if left := item.left(); left != "" {
				g.Left = append(g.Left, left)
			}
		}
	}
	return nil
}

// chosen are the items of the size that is the default, with each controller's disks in their order.
func (e envelope) chosen(items []ovfItem) []ovfItem {
	size := ""
	for i, s := range e.Sizes {
		if i == 0 || s.Default == "true" || s.Default == "1" {
			size = s.ID
		}
	}
	items = slices.DeleteFunc(items, func(i ovfItem) bool {
		return i.Bound == "min" || i.Bound == "max" || i.For != "" && !slices.Contains(strings.Fields(i.For), size)
	})
	var disks []ovfItem
	controllers := map[string]int{}
	for _, item := range items {
		if item.Resource == resourceDisk {
			disks, controllers[item.Parent] = append(disks, item), cmp.Or(controllers[item.Parent], len(controllers)+1)
		}
	}
	slices.SortStableFunc(disks, func(a, b ovfItem) int {
		return cmp.Or(controllers[a.Parent]-controllers[b.Parent], number(a.Place)-number(b.Place))
	})
	for i := range items {
		if items[i].Resource == resourceDisk {
			items[i], disks = disks[0], disks[1:]
		}
	}
	return items
}

// left is what an item is that no guest has here.
func (i ovfItem) left() string {
	switch i.Resource {
	case resourceFloppy:
		return "a floppy drive"
	case resourceCD, resourceDVD:
		return "a CD-ROM drive"
	case resourceSerial:
		return "a serial port"
	case resourceParallel:
		return "a parallel port"
	case resourceUSB:
		return "a USB controller"
	case resAudio:
		return "a sound card"
	case resourceOther:
		switch kind := strings.ToLower(i.SubType); {
		case strings.Contains(kind, "passthrough"):
			return "a device of its host"
		case strings.Contains(kind, "tpm"):
			return "a TPM, with all that is sealed by it"
		}
	}
	return ""
}

// disk finds one by the words of an item: ovf:/disk/ID, /file/ID, or what oVirt has.
func (e envelope) disk(resource string) (d Disk, err error) {
	words := strings.TrimPrefix(strings.TrimSpace(resource), "ovf:")
	file := ""
	if id, ok := strings.CutPrefix(words, "/file/"); ok {
		file = id
	} else {
		id, byID := strings.CutPrefix(words, "/disk/")
		found := false
		for _, one := range e.Disks {
			if byID && one.ID != id || !byID && one.File != words {
				continue
			}
			if one.Parent != "" {
				return d, fmt.Errorf("%w: disk %.60q has only what differs from another one: remove the guest's snapshots there, and export it again", ErrBad, one.ID)
			}
			if d.Size, err = bytes(one.Capacity, one.Units, 1); err != nil {
				return d, err
			}
			file, found = one.File, true
			break
		}
		if !found {
			return d, fmt.Errorf("%w: the guest has a disk %.60q, of which there is nothing more", ErrBad, resource)
		}
		if file == "" {
			return d, nil
		}
	}
	for _, f := range e.Files {
		if f.ID != file && f.Name != file {
			continue
		}
		if n, _ := strconv.ParseInt(f.Chunk, 10, 64); n > 0 {
			return d, fmt.Errorf("%w: disk %.60q is in several files: join them with cat, and remove chunkSize", ErrBad, f.Name)
		}
		d.File = f.Name
		return d, nil
	}
	return d, fmt.Errorf("%w: it does not say which file %.60q is", ErrBad, file)
}

func firstOf(list ...string) string {
	for _, one := range list {
		if one = strings.TrimSpace(one); one != "" {
			return one
		}
	}
	return ""
}

// number is a count; 0: not said, or none.
func number(text string) int {
	n, err := strconv.Atoi(strings.TrimSpace(text))
	if err != nil || n < 0 {
		return 0
	}
	return n
}

// firmware reads what is said of it everywhere: efi, uefi, EFI64, ovmf, bios, seabios.
func firmware(text string) string {
	text = strings.ToLower(strings.TrimSpace(text))
	switch {
	case text == "":
		return ""
	case strings.Contains(text, "efi"), text == "ovmf":
		return UEFI
	}
	return BIOS
}
