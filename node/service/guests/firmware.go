package guests

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// withFirmwareForDisk gives a new guest UEFI if its spec leaves the firmware open, and no BIOS could boot its disk. It returns
// a note if it does.
func (c *Creator) withFirmwareForDisk(ctx context.Context, spec specs.Spec) (_ specs.Spec, notes []string) {
	isOpen := spec.Firmware == "" && spec.Kernel == "" && spec.OS != specs.OSWindows && !spec.HasSecureBoot()
	if !isOpen || len(spec.Disks) == 0 {
		return spec, nil
	}

	d := bootDisk(spec)
	path, format := d.Image, ""
	if path == "" {
		path, format = d.Path, cmp.Or(d.Format, specs.FormatRaw)
	}
	converter := disk.UntrustedImageConverter{Path: c.hardware.Host.QEMUImg}
	if path == "" || !converter.FileNeedsUEFI(ctx, path, format, c.Guests.UsedDiskPaths("")) {
		return spec, nil
	}

	spec.Firmware = specs.FirmwareUEFI
	return spec, []string{spec.Name + " gets UEFI, because its disk has a boot partition only for that"}
}

// bootDisk returns the disk that the firmware tries first. The spec may lack its defaults.
func bootDisk(spec specs.Spec) specs.Disk {
	var names []string
	for i, d := range spec.Disks {
		names = append(names, cmp.Or(d.Name, "disk"+strconv.Itoa(i)))
	}

	for _, name := range spec.Boot {
		i := slices.Index(names, name)
		if i >= 0 {
			return spec.Disks[i]
		}
	}
	return spec.Disks[0]
}
