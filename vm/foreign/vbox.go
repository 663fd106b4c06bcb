package foreign

import (
	"cmp"
	"encoding/xml"
	"fmt"
	"slices"
	"strings"
)

type vboxMachine struct {
	UUID   string `xml:"uuid,attr"`
	Name   string `xml:"name,attr"`
	System string `xml:"OSType,attr"`

	HardDisks []vboxMedium `xml:"MediaRegistry>HardDisks>HardDisk"`
	Hardware  struct {
		CPU struct {
			Count string `xml:"count,attr"`
		} `xml:"CPU"`
		Memory struct {
			MiB string `xml:"RAMSize,attr"`
		} `xml:"Memory"`
		Firmware struct {
			Type string `xml:"type,attr"`
		} `xml:"Firmware"`
		TPM struct {
			Type string `xml:"type,attr"`
		} `xml:"TrustedPlatformModule"`
		Adapters    []vboxAdapter    `xml:"Network>Adapter"`
		Controllers []vboxController `xml:"StorageControllers>StorageController"` // since 7.0
		Shared      []struct{}       `xml:"SharedFolders>SharedFolder"`
	} `xml:"Hardware"`
	Controllers []vboxController `xml:"StorageControllers>StorageController"`
}

type vboxMedium struct {
	UUID   string       `xml:"uuid,attr"`
	File   string       `xml:"location,attr"`
	Others []vboxMedium `xml:"HardDisk"` // which have what differs
}

type vboxController struct {
	Type    string       `xml:"type,attr"`
	Devices []vboxDevice `xml:"AttachedDevice"`
}

type vboxDevice struct {
	Type   string `xml:"type,attr"`
	Port   string `xml:"port,attr"`
	Device string `xml:"device,attr"`
	Image  struct {
		UUID string `xml:"uuid,attr"`
	} `xml:"Image"`
}

type vboxAdapter struct {
	Enabled string `xml:"enabled,attr"`
	MAC     string `xml:"MACAddress,attr"`
	Bridged *struct {
		Name string `xml:"name,attr"`
	} `xml:"BridgedInterface"`
	Internal *struct {
		Name string `xml:"name,attr"`
	} `xml:"InternalNetwork"`
	HostOnly *struct {
		Name string `xml:"name,attr"`
	} `xml:"HostOnlyInterface"`
	Forwards []struct{} `xml:"NAT>Forwarding"`
}

func (m vboxMachine) cards() (cards []NIC) {
	for _, a := range m.Hardware.Adapters {
		if !strings.EqualFold(a.Enabled, "true") {
			continue
		}
		card := NIC{MAC: a.MAC, Network: "NAT"}
		switch {
		case a.Bridged != nil:
			card.Network = a.Bridged.Name
		case a.Internal != nil:
			card.Network, card.Apart = a.Internal.Name, true
		case a.HostOnly != nil:
			card.Network, card.Apart = a.HostOnly.Name, true
		}
		cards = append(cards, card)
	}
	return cards
}

func parseVBox(d *xml.Decoder, root xml.StartElement) (g Guest, err error) {
	var file struct {
		Machine *vboxMachine `xml:"Machine"`
		Sealed  *struct{}    `xml:"MachineEncrypted"`
	}
	if err := d.DecodeElement(&file, &root); err != nil {
		return g, err
	}
	m := file.Machine
	if m == nil {
		why := "it describes no guest"
		if file.Sealed != nil {
			why = "it is encrypted: remove the encryption in VirtualBox first"
		}
		return g, fmt.Errorf("%w: %s", ErrBad, why)
	}
	g = Guest{
		Kind: "VirtualBox", Name: m.Name, UUID: strings.Trim(m.UUID, "{}"), System: m.System,
		CPUs: max(1, number(m.Hardware.CPU.Count)), Memory: int64(number(m.Hardware.Memory.MiB)) << 20,
		Firmware: firstOf(firmware(m.Hardware.Firmware.Type), BIOS), NICs: m.cards(),
	}
	if t := m.Hardware.TPM.Type; t != "" && !strings.EqualFold(t, "None") {
		g.Left = append(g.Left, "a TPM, with all that is sealed by it")
	}
	if slices.ContainsFunc(m.Hardware.Adapters, func(a vboxAdapter) bool { return len(a.Forwards) > 0 }) {
		g.Left = append(g.Left, "forwarded ports")
	}
	if len(m.Hardware.Shared) > 0 {
		g.Left = append(g.Left, "shared folders")
	}
	for _, c := range append(m.Hardware.Controllers, m.Controllers...) {
		slices.SortStableFunc(c.Devices, func(a, b vboxDevice) int {
			return cmp.Or(number(a.Port)-number(b.Port), number(a.Device)-number(b.Device))
		})
		for _, device := range c.Devices {
			switch device.Type {
			case "HardDisk":
				medium, based := findMedium(m.HardDisks, device.Image.UUID, false)
				if medium == nil {
					return g, fmt.Errorf("%w: the guest has a disk %.60q, of which there is nothing more", ErrBad, device.Image.UUID)
				}
				if based {
					return g, fmt.Errorf("%w: disk %.80q has only what differs from another one: remove the guest's snapshots in VirtualBox first, which merges them", ErrBad, medium.File)
				}
				g.Disks = append(g.Disks, Disk{File: medium.File, Bus: vboxBus(c.Type)})
			case "DVD":
				g.Left = append(g.Left, "a CD-ROM drive")
			case "Floppy":
				g.Left = append(g.Left, "a floppy drive")
			}
		}
	}
	return g, nil
}

func findMedium(list []vboxMedium, uuid string, below bool) (found *vboxMedium, based bool) {
	for i := range list {
		if strings.EqualFold(list[i].UUID, uuid) {
			return &list[i], below
		}
		if found, based := findMedium(list[i].Others, uuid, true); found != nil {
			return found, based
		}
	}
	return nil, false
}

func vboxBus(controller string) string {
	switch controller {
	case "AHCI":
		return "sata"
	case "PIIX3", "PIIX4", "ICH6":
		return "ide"
	case "NVMe":
		return "nvme"
	case "VirtioSCSI":
		return "virtio"
	}
	return "scsi"
}
