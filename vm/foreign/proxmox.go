package foreign

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

var (
	proxmoxLine = regexp.MustCompile(`^([a-z][a-z_]*\d*):\s*(.*?)\s*$`)
	proxmoxDisk = regexp.MustCompile(`^(scsi|sata|ide|virtio)\d+$`)
	proxmoxCard = regexp.MustCompile(`^net\d+$`)
	proxmoxHost = regexp.MustCompile(`^hostpci\d+$`)
	proxmoxUSB  = regexp.MustCompile(`^usb\d+$`)
)

// parseProxmox reads a guest of Proxmox VE as it is now; its snapshots follow behind a [name].
func parseProxmox(text []byte) (g Guest, err error) {
	values := map[string]string{}
	for _, line := range strings.Split(string(text), "\n") {
		if strings.HasPrefix(line, "[") {
			break
		}
		if m := proxmoxLine.FindStringSubmatch(line); m != nil {
			values[m[1]] = m[2]
		}
	}
	if values["memory"] == "" && values["cores"] == "" && values["boot"] == "" && values["ostype"] == "" {
		return g, fmt.Errorf("%w: it is no .conf file of a guest of Proxmox VE", ErrBad)
	}
	g = Guest{
		Kind: "Proxmox VE", Name: values["name"], System: values["ostype"], CPUs: max(1, number(values["cores"])) * max(1, number(values["sockets"])),
		Firmware: firstOf(firmware(values["bios"]), BIOS),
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
			_, size := options(value, "size")
			bytes, err := proxmoxSize(size)
			if err != nil {
				return g, err
			}
			// STORAGE:VOLUME, or a path
			if _, name, ok := strings.Cut(volume, ":"); ok {
				volume = name
			}
			g.Disks = append(g.Disks, Disk{File: volume, Size: bytes, Bus: strings.TrimRight(key, "0123456789"), Slot: key})
		case proxmoxCard.MatchString(key):
			model, bridge := options(value, "bridge")
			_, mac, _ := strings.Cut(model, "=")
			if _, given := options(value, "macaddr"); given != "" {
				mac = given
			}
			_, tag := options(value, "tag")
			_, down := options(value, "link_down")
			card := NIC{MAC: mac, Network: bridge, VLAN: number(tag)}
			if down == "1" {
				card = unplugged(mac)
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
		case proxmoxHost.MatchString(key), proxmoxUSB.MatchString(key):
			g.Left = append(g.Left, "a device of its host")
		case key == "tpmstate0":
			g.Left = append(g.Left, "a TPM, with all that is sealed by it")
		case key == "audio0":
			g.Left = append(g.Left, "a sound card")
		}
	}
	_, order := options(values["boot"], "order")
	for _, slot := range append(strings.Split(order, ";"), values["bootdisk"]) {
		if i := slices.IndexFunc(g.Disks, func(d Disk) bool { return d.Slot == slot }); i >= 0 {
			g.Boot = i
			break
		}
	}
	return g, nil
}

// options reads "first,key=value,...": the first word, and the value of a key.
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
	return bytes(strings.TrimRight(text, "KMGT"), text[len(strings.TrimRight(text, "KMGT")):], 1)
}
