package foreign

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var (
	vmxLine   = regexp.MustCompile(`^\s*([A-Za-z0-9_.:-]+)\s*=\s*"(.*)"\s*$`)
	vmxDisk   = regexp.MustCompile(`^(scsi|sata|ide|nvme)(\d+):(\d+)\.filename$`)
	vmxCard   = regexp.MustCompile(`^ethernet(\d+)\.present$`)
	vmxEscape = regexp.MustCompile(`\|[0-9A-Fa-f]{2}`)
)

// parseVMX reads VMware's key = "value" lines. Case does not matter in keys.
func parseVMX(text []byte) (g Guest, err error) {
	values := map[string]string{}
	for _, line := range strings.Split(string(text), "\n") {
		if m := vmxLine.FindStringSubmatch(line); m != nil {
			values[strings.ToLower(m[1])] = vmxEscape.ReplaceAllStringFunc(m[2], func(code string) string {
				b, _ := strconv.ParseUint(code[1:], 16, 8)
				return string([]byte{byte(b)})
			})
		}
	}
	if values["virtualhw.version"] == "" && values["config.version"] == "" {
		return g, fmt.Errorf("%w: it is no .vmx file of VMware, or an encrypted one", ErrBad)
	}
	on := func(key string) bool { return strings.EqualFold(values[key], "true") }
	g = Guest{
		Kind: "VMware", Name: values["displayname"], System: values["guestos"], CPUs: max(1, number(values["numvcpus"])),
		Memory: int64(number(firstOf(values["memsize"], "256"))) << 20, Firmware: firstOf(firmware(values["firmware"]), BIOS),
	}
	if id := strings.NewReplacer(" ", "", "-", "").Replace(values["uuid.bios"]); len(id) == 32 {
		g.UUID = strings.ToLower(strings.Join([]string{id[:8], id[8:12], id[12:16], id[16:20], id[20:]}, "-"))
	}
	var places []string
	for _, key := range ordered(values) {
		if m := vmxCard.FindStringSubmatch(key); m != nil && on(key) {
			card := "ethernet" + m[1]
			nic := NIC{MAC: firstOf(values[card+".address"], values[card+".generatedaddress"]), Network: firstOf(values[card+".networkname"], values[card+".connectiontype"])}
			if nic.Apart = slices.Contains([]string{"hostonly", "pvn"}, values[card+".connectiontype"]); strings.EqualFold(values[card+".startconnected"], "false") {
				nic = unplugged(nic.MAC)
			}
			g.NICs = append(g.NICs, nic)
		}
		m := vmxDisk.FindStringSubmatch(key)
		if m == nil {
			continue
		}
		device := strings.TrimSuffix(key, ".filename")
		kind := strings.ToLower(values[device+".devicetype"])
		switch {
		case strings.EqualFold(values[device+".present"], "false"):
		case strings.Contains(kind, "cdrom") || strings.HasSuffix(strings.ToLower(values[key]), ".iso"):
			g.Left = append(g.Left, "a CD-ROM drive")
		case kind == "rawdisk":
			return g, fmt.Errorf("%w: %s is a disk of its host", ErrBad, device)
		default:
			g.Disks, places = append(g.Disks, Disk{File: values[key], Bus: m[1]}), append(places, device)
		}
	}
	// Unless it is said, a guest was installed on the controller that VMware gives it first.
	for _, place := range append(strings.Split(strings.ToLower(values["bios.hddorder"]), ","), "scsi0:0", "nvme0:0") {
		if i := slices.Index(places, strings.TrimSpace(place)); i >= 0 {
			g.Boot = i
			break
		}
	}
	for key, what := range map[string]string{"vtpm.present": "a TPM, with all that is sealed by it", "usb.present": "a USB controller", "sound.present": "a sound card", "floppy0.present": "a floppy drive"} {
		if on(key) {
			g.Left = append(g.Left, what)
		}
	}
	slices.Sort(g.Left)
	return g, nil
}

var digits = regexp.MustCompile(`\d+`)

// ordered are the keys so that scsi0:10 comes behind scsi0:2.
func ordered(values map[string]string) (keys []string) {
	for key := range values {
		keys = append(keys, key)
	}
	wide := func(key string) string {
		return digits.ReplaceAllStringFunc(key, func(n string) string { return strings.Repeat("0", max(0, 8-len(n))) + n })
	}
	slices.SortFunc(keys, func(a, b string) int { return strings.Compare(wide(a), wide(b)) })
	return keys
}
