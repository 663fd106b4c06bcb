package foreign

import (
	"encoding/xml"
	"fmt"
	"strings"
)

type libvirtDomain struct {
	Name   string `xml:"name"`
	UUID   string `xml:"uuid"`
	Memory struct {
		Unit  string `xml:"unit,attr"`
		Value string `xml:",chardata"`
	} `xml:"memory"`
	CPUs struct {
		Current string `xml:"current,attr"`
		Most    string `xml:",chardata"`
	} `xml:"vcpu"`
	OS struct {
		Firmware string `xml:"firmware,attr"`
		Loader   struct {
			Type string `xml:"type,attr"`
		} `xml:"loader"`
		Kernel string `xml:"kernel"`
		Type   struct {
			Arch string `xml:"arch,attr"`
		} `xml:"type"`
	} `xml:"os"`
	System struct {
		ID string `xml:"id,attr"`
	} `xml:"metadata>libosinfo>os"`
	Disks       []libvirtDisk `xml:"devices>disk"`
	NICs        []libvirtNIC  `xml:"devices>interface"`
	Devices     []struct{}    `xml:"devices>hostdev"`
	Filesystems []struct{}    `xml:"devices>filesystem"`
	TPMs        []struct{}    `xml:"devices>tpm"`
	Sounds      []struct{}    `xml:"devices>sound"`
}

type libvirtDisk struct {
	Type   string `xml:"type,attr"`
	Device string `xml:"device,attr"`
	Source struct {
		File   string `xml:"file,attr"`
		Dev    string `xml:"dev,attr"`
		Volume string `xml:"volume,attr"`
		Name   string `xml:"name,attr"`
	} `xml:"source"`
	Target struct {
		Bus string `xml:"bus,attr"`
	} `xml:"target"`
	Boot struct {
		Order string `xml:"order,attr"`
	} `xml:"boot"`
	ReadOnly *struct{} `xml:"readonly"`
}

type libvirtNIC struct {
	MAC struct {
		Address string `xml:"address,attr"`
	} `xml:"mac"`
	Source struct {
		Bridge  string `xml:"bridge,attr"`
		Network string `xml:"network,attr"`
		Dev     string `xml:"dev,attr"`
	} `xml:"source"`
	Tags []struct {
		ID string `xml:"id,attr"`
	} `xml:"vlan>tag"`
	Link struct {
		State string `xml:"state,attr"`
	} `xml:"link"`
}

func parseLibvirt(d *xml.Decoder, root xml.StartElement) (g Guest, err error) {
	var v libvirtDomain
	if err := d.DecodeElement(&v, &root); err != nil {
		return g, err
	}
	if arch := v.OS.Type.Arch; arch != "" && arch != "x86_64" && arch != "i686" {
		return g, fmt.Errorf("%w: the guest is made for %.20s processors, and those here are x86-64", ErrBad, arch)
	}
	g = Guest{Kind: "libvirt", Name: strings.TrimSpace(v.Name), UUID: strings.TrimSpace(v.UUID), System: v.System.ID, CPUs: number(firstOf(v.CPUs.Current, v.CPUs.Most)), Firmware: BIOS}
	if g.Memory, err = bytes(v.Memory.Value, v.Memory.Unit, 1<<10); err != nil {
		return g, err
	}
	if v.OS.Firmware == "efi" || v.OS.Loader.Type == "pflash" {
		g.Firmware = UEFI
	}
	first := 0
	for _, d := range v.Disks {
		switch d.Device {
		case "cdrom":
			g.Left = append(g.Left, "a CD-ROM drive")
			continue
		case "floppy":
			g.Left = append(g.Left, "a floppy drive")
			continue
		case "lun":
			g.Left = append(g.Left, "a device of its host")
			continue
		}
		file := firstOf(d.Source.File, d.Source.Dev, d.Source.Volume)
		if file == "" {
			return g, fmt.Errorf("%w: a disk of type %.20q is not in a file (%.80s): copy it to one with qemu-img, and name that", ErrBad, d.Type, d.Source.Name)
		}
		if order := number(d.Boot.Order); order > 0 && (first == 0 || order < first) {
			g.Boot, first = len(g.Disks), order
		}
		if d.ReadOnly != nil {
			g.Left = append(g.Left, "that a disk is read-only")
		}
		g.Disks = append(g.Disks, Disk{File: file, Bus: d.Target.Bus})
	}
	for _, n := range v.NICs {
		card := NIC{MAC: n.MAC.Address, Network: firstOf(n.Source.Bridge, n.Source.Network, n.Source.Dev)}
		switch {
		case n.Link.State == "down":
			card = unplugged(card.MAC)
		case len(n.Tags) == 1:
			card.VLAN = number(n.Tags[0].ID)
		case len(n.Tags) > 1:
			g.Left = append(g.Left, "a card's list of VLANs: it hears all")
		}
		g.NICs = append(g.NICs, card)
	}
	for _, left := range []struct {
		count int
		what  string
	}{
		{len(v.Devices), "a device of its host"}, {len(v.Filesystems), "a directory of its host"}, {len(v.TPMs), "a TPM, with all that is sealed by it"}, {len(v.Sounds), "a sound card"},
	} {
		for range left.count {
			g.Left = append(g.Left, left.what)
		}
	}
	if v.OS.Kernel != "" {
		g.Left = append(g.Left, "a kernel from a file of its host: to keep it, make the guest by `vmctl vm create --kernel FILE --image DISK`")
	}
	return g, nil
}
