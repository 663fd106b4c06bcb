package convert

import (
	"fmt"
	"iter"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

var (
	proxmoxLine = regexp.MustCompile(`^([a-z][a-z_-]*\d*):\s*(.*?)\s*$`)
	// proxmoxHasOptions matches the keys whose value has the form "first,key=value,...".
	proxmoxHasOptions = regexp.MustCompile(`^((scsi|sata|ide|virtio|net|efidisk|tpmstate|unused|smbios)\d+|boot|memory|machine|agent|vga)$`)
	proxmoxTrue       = []string{"1", "on", "yes", "true"}
)

// parseProxmox parses the current configuration of a Proxmox VE guest. Of the [name] sections that follow it, only their kind is kept.
func parseProxmox(data []byte) (*setting, error) {
	text, err := parse.NormalizeText(data)
	if err != nil {
		return nil, err
	}

	root := &setting{name: "proxmox", hasKeys: true}
	var comments []string
	isCurrent := true
	for i, line := range strings.Split(string(text), "\n") {
		switch m := proxmoxLine.FindStringSubmatch(line); {
		case strings.HasPrefix(line, "["):
			root.set(proxmoxSection(line), line)
			isCurrent = false
		case !isCurrent:
		case strings.HasPrefix(line, "#qmdump#"):
			root.set("[backup]", line)
		case strings.HasPrefix(line, "#"):
			comments = append(comments, line[1:])
		case m == nil:
			root.setUnreadableLine(i, line)
		case proxmoxHasOptions.MatchString(m[1]):
			setProxmoxOptions(root.set(m[1], ""), m[2])
		default:
			root.set(m[1], m[2])
		}
	}
	if len(comments) > 0 {
		root.set("description", strings.Join(comments, "\n"))
	}
	return root, nil
}

func proxmoxSection(header string) string {
	switch {
	case strings.HasPrefix(header, "[PENDING]"):
		return "[pending]"
	case strings.HasPrefix(header, "[special:"):
		return "[special]"
	}
	return "[snapshot]"
}

func setProxmoxOptions(s *setting, text string) {
	s.children, s.byName = nil, nil // of an earlier line with the same key
	for option := range strings.SplitSeq(text, ",") {
		key, value, hasKey := strings.Cut(option, "=")
		switch {
		case hasKey:
			s.set(key, value)
		case s.value == "":
			s.value = option
		default:
			s.set(option, option)
		}
	}
}

// unescapeProxmox decodes a free text.
func unescapeProxmox(text string) string {
	if plain, err := url.PathUnescape(text); err == nil {
		return strings.TrimSpace(plain)
	}
	return text
}

func proxmoxTags(text string) iter.Seq[string] {
	return strings.FieldsFuncSeq(text, func(r rune) bool { return strings.ContainsRune(";, ", r) })
}

func readProxmox(conf *setting) (g SourceGuest, err error) {
	isConfiguration := false
	for _, key := range []string{"memory", "cores", "boot", "ostype", "smbios1", "bootdisk"} {
		isConfiguration = isConfiguration || conf.at(key) != nil
	}
	if !isConfiguration {
		return g, fmt.Errorf("%w: it is not the .conf file of a Proxmox VE guest", errBadDescription)
	}
	if arch := conf.peek("arch"); arch != "" && arch != "x86_64" {
		return g, fmt.Errorf("%w: it is a container, or built for %.20s processors", errBadDescription, arch)
	}

	g = SourceGuest{
		DescriptionFormat: "Proxmox VE",
		Name:              conf.take("name"),
		UUID:              conf.take("smbios1/uuid"),
		OS:                conf.take("ostype"),
		Description:       unescapeProxmox(conf.take("description")),
		Tags:              slices.Collect(proxmoxTags(conf.take("tags"))),
		Firmware:          firstNonEmpty(parseFirmware(conf.take("bios")), BIOS),
		RTCUsesLocalTime:  conf.takeIf("localtime", proxmoxTrue...),
		RTCUsesUTC:        conf.takeIf("localtime", "0", "off", "no", "false"),
		IsTemplate:        conf.takeIf("template", proxmoxTrue...),
		IsLocked:          conf.takeIf("protection", proxmoxTrue...),
		HasTablet:         conf.takeIf("tablet", proxmoxTrue...),
	}
	if err := g.addProxmoxSize(conf); err != nil {
		return g, err
	}

	volumes := proxmoxVolumesOf(conf)
	for s := range conf.inNaturalOrder() {
		switch withoutNumbers(s.name) {
		case "scsi0", "sata0", "ide0", "virtio0":
			err = g.addProxmoxDrive(s, volumes)
		case "net0":
			err = g.addProxmoxNIC(s)
		case "unused0":
			g.omit(s, fmt.Sprintf("the unused disk %.100q", proxmoxVolumeName(s)))
		case "serial0":
			g.addSerialPort(s, s.name == "serial0", strings.TrimPrefix(s.value, "socket"))
		}
		if err != nil {
			return g, err
		}
	}
	if g.HasProxmoxFirewall() {
		g.OmittedFeatures = append(g.OmittedFeatures, omittedProxmoxFirewall)
	}

	g.addProxmoxBoard(conf, volumes)
	g.addProxmoxBootOrder(conf)
	return g, nil
}

func (g *SourceGuest) addProxmoxBootOrder(conf *setting) {
	order := strings.Split(conf.take("boot/order"), ";")
	bootDisk := g.bootFrom(append(order, conf.peek("bootdisk"))...)

	order = slices.DeleteFunc(order, func(name string) bool { return conf.peek(name+"/media") == "cdrom" }) // the drive is listed itself
	g.omitBootDevices(order, bootDisk)
}

func (g *SourceGuest) addProxmoxSize(conf *setting) error {
	memory, cores, sockets, online := conf.take("memory", "memory/current"), conf.take("cores"), conf.take("sockets"), conf.take("vcpus")
	g.Memory = int64(parseCount(firstNonEmpty(memory, "512"))) << 20
	g.CPUs = max(1, parseCount(cores)) * max(1, parseCount(sockets))
	if n := parseCount(online); n > 0 && n < g.CPUs {
		g.CPUs, g.MaxCPUs = n, g.CPUs
	}
	if parseCount(sockets) > 1 {
		g.OmittedFeatures = append(g.OmittedFeatures, omittedSockets)
	}

	if limit, err := parse.Number(conf.peek("cpulimit")); err == nil && limit > 0 {
		g.CPULimit = limit
		conf.takePresence("cpulimit")
	}
	return checkCounts("memory", memory, "cores", cores, "sockets", sockets, "vcpus", online)
}

// proxmoxVolumes counts a guest's volumes by name. Each storage numbers its volumes from 0.
type proxmoxVolumes map[string]int

func proxmoxVolumesOf(conf *setting) proxmoxVolumes {
	volumes := proxmoxVolumes{}
	for _, s := range conf.children {
		if isOneOf(withoutNumbers(s.name), "scsi0", "sata0", "ide0", "virtio0", "unused0", "efidisk0", "tpmstate0") {
			_, name := splitProxmoxVolume(proxmoxVolumeName(s))
			volumes[name]++
		}
	}
	return volumes
}

func proxmoxVolumeName(s *setting) string {
	return firstNonEmpty(s.peek("volume"), s.peek("file"), s.peek(""))
}

// splitProxmoxVolume splits STORAGE:VOLUME. A path has no storage.
func splitProxmoxVolume(volume string) (storage, name string) {
	storage, name, hasStorage := strings.Cut(volume, ":")
	if !hasStorage || path.IsAbs(volume) {
		return "", volume
	}
	return storage, name
}

// disk takes the volume of s.
func (v proxmoxVolumes) disk(s *setting) Disk {
	storage, name := splitProxmoxVolume(s.take("volume", "file", ""))
	if storage != "" && v[name] > 1 {
		return Disk{File: path.Join(storage, name), Slot: s.name, HasNamesake: true}
	}
	return Disk{File: name, Slot: s.name}
}

func (g *SourceGuest) addProxmoxDrive(s *setting, volumes proxmoxVolumes) (err error) {
	volume := proxmoxVolumeName(s)
	if s.peek("media") == "cdrom" || strings.HasSuffix(volume, "-cloudinit") || strings.HasSuffix(volume, ":cloudinit") {
		g.omit(s, omittedCDROM)
		return nil
	}

	d := volumes.disk(s)
	d.Bus = strings.TrimRight(s.name, "0123456789")
	d.Serial = visibleSerial(unescapeProxmox(s.take("serial")), d.Bus)
	if strings.HasSuffix(d.File, ".raw") || s.takeIf("format", "raw") {
		d.Format = "raw"
	}

	size := s.take("size") // such as 32G or 528K
	number := strings.TrimRight(size, "KMGT")
	d.Size, err = parseQuantity(number, size[len(number):], 1)
	g.Disks = append(g.Disks, d)
	return err
}

func (g *SourceGuest) addProxmoxNIC(s *setting) error {
	tag := s.take("tag")
	if err := checkCounts(s.name+" tag", tag); err != nil {
		return err
	}

	nic := NIC{
		MAC: s.take("macaddr"), Model: s.take("model", ""), Network: s.take("bridge"), VLAN: parseCount(tag),
		Trunk: strings.ReplaceAll(s.take("trunks"), ";", "+"), Slot: s.name, HasFirewall: s.takeIf("firewall", proxmoxTrue...),
	}
	for _, option := range s.children {
		if nic.Model == "" && option.name != "macaddr" && strings.Count(option.value, ":") == 5 { // the short form, MODEL=MAC
			nic.Model = option.name
			nic.MAC = firstNonEmpty(nic.MAC, option.take(""))
		}
	}

	nic.IsNAT = nic.Network == ""
	if !nic.IsNAT && nic.VLAN == 0 && nic.Trunk == "" {
		nic.Trunk = specs.TrunkAll
	}
	g.addNIC(nic, s.takeIf("link_down", proxmoxTrue...))
	return nil
}

func (g *SourceGuest) addProxmoxBoard(conf *setting, volumes proxmoxVolumes) {
	stateIn := func(s *setting) Disk {
		d := volumes.disk(s)
		if !strings.HasSuffix(d.File, ".qcow2") && !strings.HasSuffix(d.File, ".vmdk") {
			d.Format = "raw"
		}
		return d
	}

	g.Board.GenerationID = conf.peek("vmgenid") != "0" && conf.take("vmgenid") != ""
	if variables := conf.at("efidisk0"); variables != nil && g.Firmware == UEFI {
		g.Board.SecureBoot = variables.takeIf("pre-enrolled-keys", proxmoxTrue...)
		g.Board.Variables = stateIn(variables)
	}

	tpm := conf.at("tpmstate0")
	if tpm.takeIf("version", "v2.0") {
		g.Board.TPM = true
		g.Board.TPMState = stateIn(tpm)
	} else { // the default is v1.2
		g.omit(tpm, omittedOldTPM)
	}
}
