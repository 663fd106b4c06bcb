package specs

import "slices"

// DropsFUA reports whether QEMU treats a write with Force Unit Access to this disk as an ordinary one, as its AHCI does.
// Any write may then be a commit. Virtio has no such writes: its drivers send a flush instead.
func (d Disk) DropsFUA() bool { return d.Bus == BusSATA }

// DropsFUA reports whether any of the guest's disks does.
func (s Spec) DropsFUA() bool { return slices.ContainsFunc(s.Disks, Disk.DropsFUA) }

// NeedsFlushesIn reports whether each write to this disk needs a flush of its own if its image has the given format.
// QEMU keeps the tables of a qcow2 image in memory until then.
func (d Disk) NeedsFlushesIn(format string) bool { return d.DropsFUA() && format == FormatQcow2 }

// FUAWarnings names the disks on which honouring FUA is slow.
func (s Spec) FUAWarnings() (warnings []string) {
	for _, d := range s.Disks {
		if !d.NeedsFlushesIn(d.Format) {
			continue
		}

		remedy := "vmctl converts it to raw"
		if d.Path != "" {
			remedy = "a raw image or virtio is faster"
		}
		warnings = append(warnings, "disk "+d.Name+" is a qcow2 image on SATA, where each write needs a flush of its own; "+remedy)
	}
	return warnings
}
