package specs

import "slices"

// DropsFUA reports whether QEMU treats a write with Force Unit Access to this disk as an ordinary one, as its AHCI does.
// Any write may then be a commit. Virtio has no such writes: its drivers send a flush instead.
func (d Disk) DropsFUA() bool { return d.Bus == BusSATA }

// DropsFUA reports whether any of the guest's disks does.
func (s Spec) DropsFUA() bool { return slices.ContainsFunc(s.Disks, Disk.DropsFUA) }

// LosesFUAIn reports whether a power cut can undo a FUA write to this disk if its image has the given format.
// QEMU keeps the tables of a qcow2 image in memory until a flush.
func (d Disk) LosesFUAIn(format string) bool { return d.DropsFUA() && format == FormatQcow2 }

// FUAWarnings names the disks on which a FUA write is not durable on the guest's own host.
func (s Spec) FUAWarnings() (warnings []string) {
	for _, d := range s.Disks {
		if !d.LosesFUAIn(d.Format) {
			continue
		}

		remedy := "vmctl converts it to raw"
		if d.Path != "" {
			remedy = "convert it to raw, or attach it to virtio"
		}
		warnings = append(warnings, "disk "+d.Name+" is a qcow2 image on SATA, where a power cut can lose the latest commits of a Windows guest; "+remedy)
	}
	return warnings
}
