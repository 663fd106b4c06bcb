package convert

import (
	"fmt"
	"regexp"
	"strings"
)

var (
	proxmoxLine = regexp.MustCompile(`^([a-z][a-z_]*\d*):\s*(.*?)\s*$`)
	proxmoxDisk = regexp.MustCompile(`^(scsi|sata|ide|virtio)\d+$`)
	proxmoxCard = regexp.MustCompile(`^net\d+$`)
)

// parseProxmox parses the current configuration of a Proxmox VE guest. Snapshots follow it in
// [name] sections, which are skipped.
func parseProxmox(text []byte) (g Guest, err error) {
	values, sections := map[string]string{}, map[string]bool{}
	for line := range strings.Lines(string(text)) {
		switch {
		case strings.HasPrefix(line, "[PENDING]"):
			sections["its pending changes"] = true
		case strings.HasPrefix(line, "[special:"):
			sections[""] = true
		case strings.HasPrefix(line, "["):
			sections[leftSnapshots] = true
		}
		if m := proxmoxLine.FindStringSubmatch(line); m != nil && len(sections) == 0 {
			values[m[1]] = m[2]
		}
	}
	if values["memory"] == "" && values["cores"] == "" && values["boot"] == "" && values["ostype"] == "" && values["smbios1"] == "" && values["bootdisk"] == "" {
		return g, fmt.Errorf("%w: it is no .conf file of a guest of Proxmox VE", ErrBad)
	}
	g = Guest{
		Kind: "Proxmox VE", Name: values["name"], System: values["ostype"], CPUs: max(1, number(values["cores"])) * max(1, number(values["sockets"])),
		Firmware: firstOf(firmware(values["bios"]), BIOS), LocalTime: values["localtime"] == "1",
	}
	if arch := values["arch"]; arch != "" && arch != "x86_64" {
		return g, fmt.Errorf("%w: it is a container, or made for %.20s processors", ErrBad, arch)
	}
	if online := number(values["vcpus"]); online > 0 {
		g.CPUs = online
	}
	memory, _, _ := strings.Cut(strings.TrimPrefix(values["memory"], "current="), ",")
	g.Memory = int64(number(firstOf(memory, "512"))) << 20
	_, g.UUID = options(values["smbios1"], "uuid")
	for _, key := range ordered(values) {
		value := values[key]
		switch {
		case proxmoxDisk.MatchString(key):
			volume, media := options(value, "media")
			if media == "cdrom" {
				g.Left = append(g.Left, "a CD-ROM drive")
				continue
			}
			if _, named := options(value, "file"); named != "" {
				volume = named
			}
			if strings.HasSuffix(volume, "-cloudinit") || strings.HasSuffix(volume, ":cloudinit") {
				g.Left = append(g.Left, "a CD-ROM drive")
				continue
			}
			_, size := options(value, "size")
			bytes, err := proxmoxSize(size)
			if err != nil {
				return g, err
			}
			// STORAGE:VOLUME, or a path
			if _, name, ok := strings.Cut(volume, ":"); ok {
				volume = name
			}
			d := Disk{File: volume, Size: bytes, Bus: strings.TrimRight(key, "0123456789"), Slot: key}
			if _, format := options(value, "format"); format == "raw" || strings.HasSuffix(volume, ".raw") {
				d.Format = "raw"
			}
			if strings.Contains(value, ",mbps") || strings.Contains(value, ",iops") || strings.Contains(value, ",bps") {
				g.Left = append(g.Left, "a limit of a disk")
			}
			if _, readOnly := options(value, "ro"); readOnly == "1" {
				g.Left = append(g.Left, "that a disk is read-only")
			}
			g.Disks = append(g.Disks, d)
		case proxmoxCard.MatchString(key):
			model, bridge := options(value, "bridge")
			model, mac, _ := strings.Cut(model, "=")
			if _, named := options(value, "model"); named != "" {
				model, mac = named, ""
			}
			if _, given := options(value, "macaddr"); given != "" {
				mac = given
			}
			_, tag := options(value, "tag")
			_, down := options(value, "link_down")
			card := NIC{MAC: mac, Network: bridge, VLAN: number(tag), Model: model}
			if down == "1" {
				card = card.unplugged()
			}
			if _, firewall := options(value, "firewall"); firewall == "1" {
				g.Left = append(g.Left, "firewall rules")
			}
			if _, trunks := options(value, "trunks"); trunks != "" {
				g.Left = append(g.Left, "a card's list of VLANs: it hears all")
			}
			if _, rate := options(value, "rate"); rate != "" {
				g.Left = append(g.Left, "a limit of a network card")
			}
			g.NICs = append(g.NICs, card)
		case key == "cpulimit" && value != "0":
			g.Left = append(g.Left, "a limit of its CPUs")
		case key == "onboot" && value == "1":
			g.Left = append(g.Left, "its start with the host")
		case key == "ipconfig0":
			g.Left = append(g.Left, "settings for cloud-init")
		case strings.HasPrefix(key, "unused"):
			g.Left = append(g.Left, fmt.Sprintf("the unused disk %.100q", value))
		default:
			if left := proxmoxLeft[strings.TrimRight(key, "0123456789")]; left != "" {
				g.Left = append(g.Left, left)
			}
		}
	}
	for _, left := range []string{leftSnapshots, "its pending changes"} {
		if sections[left] {
			g.Left = append(g.Left, left)
		}
	}
	_, order := options(values["boot"], "order")
	g.bootFrom(append(strings.Split(order, ";"), values["bootdisk"])...)
	return g, nil
}

// proxmoxOmitted describes the features that are not imported, by key without its number.
var proxmoxLeft = map[string]string{
	"hostpci": "a device of its host", "usb": "a device of its host", "tpmstate": "a TPM, with all that is sealed by it", "audio": "a sound card",
	"serial": "a serial port", "parallel": "a parallel port", "virtiofs": "a directory of its host", "watchdog": "a watchdog", "ivshmem": "shared memory",
	"args": "its own QEMU arguments", "hookscript": "a hook script", "startup": "its start order", "affinity": "CPU pinning", "hugepages": "huge pages",
	"cpu": "its CPU model", "vmstate": leftMemory,
}

// proxmoxOption parses "first,key=value,..." and returns the first item and the value of key.
func options(text, key string) (first, value string) {
	first, rest, _ := strings.Cut(text, ",")
	for _, word := range append(strings.Split(rest, ","), first) {
		if v, ok := strings.CutPrefix(word, key+"="); ok {
			return first, v
		}
	}
	return first, ""
}

// proxmoxSize reads sizes such as 32G and 528K.
func proxmoxSize(text string) (int64, error) {
	if text == "" {
		return 0, nil
	}
	return foreignBytes(strings.TrimRight(text, "KMGT"), text[len(strings.TrimRight(text, "KMGT")):], 1)
}
