package specs

// DropsFUA reports whether QEMU treats a write with Force Unit Access to this disk as an ordinary one, as its AHCI does.
// Any write may then be a commit. Virtio has no such writes: its drivers send a flush instead.
func (d Disk) DropsFUA() bool { return d.Bus == BusSATA }

// FUAWarnings names the disks on which a FUA write is not durable on the guest's own host.
func (s Spec) FUAWarnings() (warnings []string) {
	for _, d := range s.Disks {
		if d.DropsFUA() && d.Format == FormatQcow2 {
			warnings = append(warnings, "disk "+d.Name+" is a qcow2 image on SATA, where a power cut can lose the latest commits of a Windows guest; "+
				"convert it to raw, or attach it to virtio")
		}
	}
	return warnings
}
