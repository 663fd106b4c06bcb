package cli

import (
	"cmp"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// platformFlags returns the spec flags for a guest's OS profile, firmware, boot order and built-in
// devices.
func platformFlags(change bool) []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name: "os", Usage: "guest `SYSTEM`: linux, or windows (UEFI, Secure Boot, TPM, SATA, e1000e, display, 4G)",
			DefaultText: "linux", Hidden: change,
		},
		&cli.StringFlag{Name: "firmware", Usage: "firmware `KIND`: bios or uefi", DefaultText: ifElse(change, "unchanged", "bios, or uefi if its disk needs it")},
		&cli.BoolFlag{Name: "secure-boot", Usage: "use UEFI with Secure Boot", DisableDefaultText: true},
		&cli.BoolFlag{Name: "tpm", Usage: "add a TPM 2.0 device", DisableDefaultText: true},
		&cli.BoolFlag{Name: "generation-id", Usage: "add a VM generation ID, which tells the guest of a rollback", DisableDefaultText: true},
		&cli.BoolFlag{Name: "sata-trim", Usage: "offer TRIM on SATA disks also while the guest is protected", DisableDefaultText: true},
		&cli.BoolFlag{Name: "tablet", Usage: "add a USB tablet, so that the guest's pointer follows the mouse", DisableDefaultText: true},
		&cli.StringFlag{
			Name: "virtio", Usage: "`INTERFACE` of the virtio devices: modern, or legacy for shorter checkpoints",
			DefaultText: ifElse(change, "unchanged", "legacy for Linux with ft"),
		},
		&cli.StringSliceFlag{Name: "cdrom", Usage: "add a CD drive with a copy of an image `FILE` or name, or empty, or none; at most two drives"},
		&cli.StringFlag{
			Name: "boot", Usage: "boot first from the devices `NAMES`, such as cdrom or disk1,disk0",
			DefaultText: ifElse(change, "unchanged", "disks, then CDs"),
		},
	}
}

// plainFlags are the platform flags whose value goes unchanged to the spec's key of the same name. An empty value clears
// a setting that is clearable, and is refused for the others.
var plainFlags = map[string]struct{ clearable bool }{
	"os": {}, "firmware": {}, "secure-boot": {}, "tpm": {}, "tablet": {}, "virtio": {}, "generation-id": {}, "sata-trim": {},
}

func addPlatformFields(c *cli.Context, fields map[string]any) {
	for name := range plainFlags {
		if c.IsSet(name) {
			fields[strings.ReplaceAll(name, "-", "_")] = c.Value(name)
		}
	}
	if c.IsSet("boot") {
		fields["boot"] = commaList(c.String("boot"))
	}
	if !c.IsSet("cdrom") {
		return
	}
	drives := []specs.Drive{}
	for _, file := range c.StringSlice("cdrom") {
		switch file {
		case "none":
		case "empty":
			drives = append(drives, specs.Drive{})
		default:
			drives = append(drives, specs.Drive{Image: imagePath(c, file)})
		}
	}
	fields["cdroms"] = drives
}

// addDiskBusFields adds the guest's disk list to fields, with the bus changes that --bus requests.
func addDiskBusFields(c *cli.Context, guest string, fields map[string]any) error {
	if !c.IsSet("bus") {
		return nil
	}
	spec, pendingDisks, err := fetchSpecAndPendingDisks(c, guest)
	if err != nil {
		return err
	}
	name, bus, singleDisk := strings.Cut(c.String("bus"), "=")
	if !singleDisk {
		bus = name
	}
	for _, d := range pendingDisks {
		if (!singleDisk || d.Name == name) && cmp.Or(d.Bus, specs.BusVirtio) != bus {
			return api.Errorf(api.Conflict, "change the bus of %s: its disk %s is only added at the next start", guest, d.Name).
				WithHint("Remove that disk with `vmctl vm disk rm %s %s`, and add it again with bus=%s.", guest, d.Name, bus)
		}
	}
	found := false
	for i, d := range spec.Disks {
		if !d.IsFirmwareOrTPM() && (!singleDisk || d.Name == name) {
			spec.Disks[i].Bus, spec.Disks[i].Removable, found = bus, d.Removable && bus == specs.BusVirtio, true
		}
	}
	if !found || bus == "" {
		return usageErrorf(c, "--bus %s: use virtio or sata, or DISK=virtio or DISK=sata for one disk of %s", c.String("bus"), guest)
	}
	fields["disks"] = spec.Disks
	return nil
}

// fetchSpec gets a guest's current spec from the agent. A command that changes one disk or CD drive
// needs the spec, because it must send the whole list back. With --pending, the lists include their pending changes.
func fetchSpec(c *cli.Context, guest string) (specs.Spec, error) {
	spec, _, err := fetchSpecAndPendingDisks(c, guest)
	return spec, err
}

// fetchSpecAndPendingDisks returns the disks that the next start adds separately, because a patch cannot list them.
func fetchSpecAndPendingDisks(c *cli.Context, guest string) (spec specs.Spec, pendingDisks []specs.Disk, err error) {
	agent := agentClient(c)
	defer agent.Close()
	v, err := agent.VM(c.Context, guest)
	if err != nil {
		return spec, nil, err
	}
	if len(v.Pending) > 0 {
		preview, err := agent.Preview(c.Context, guest, map[string]any{})
		if err != nil {
			return spec, nil, err
		}
		if next := preview.Next; next != nil {
			existing := len(preview.Current.Disks)
			if next.Disks, pendingDisks = next.Disks[:existing], next.Disks[existing:]; c.Bool("pending") {
				return *next, pendingDisks, nil
			}
		}
	}
	spec, err = decodeSpec(v)
	return spec, pendingDisks, err
}
