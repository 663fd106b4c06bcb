package specs

// DropsFUA reports whether QEMU treats a write with Force Unit Access to this disk as an ordinary one, as its AHCI does.
// Any write may then be a commit. Virtio has no such writes: its drivers send a flush instead.
func (d Disk) DropsFUA() bool { return d.Bus == BusSATA }
