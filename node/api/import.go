package api

// ForeignGuest describes a guest of another hypervisor and how the import maps it to vmctl.
type ForeignGuest struct {
	Kind     string        `json:"kind"`             // format of the file that describes the source guest
	Name     string        `json:"name"`             // name on the source
	System   string        `json:"system,omitempty"` // operating system, as the source names it
	CPUs     int           `json:"cpus"`
	Memory   int64         `json:"memory"`
	Firmware string        `json:"firmware"` // bios or uefi
	Disks    []ForeignDisk `json:"disks"`
	NICs     []ForeignNIC  `json:"nics"`
	// Left lists the features of the source guest that the import omits. Notes lists the other
	// differences between the source and the imported guest.
	Left  []string `json:"left"`
	Notes []string `json:"notes"`
}

// ForeignDisk is a disk of a ForeignGuest.
type ForeignDisk struct {
	Name   string `json:"name"`   // name in vmctl
	File   string `json:"file"`   // source file; empty for a blank disk without a file
	Format string `json:"format"` // format of File; empty until the file is extracted from its archive
	Size   int64  `json:"size"`
}

// ForeignNIC is a NIC of a ForeignGuest.
type ForeignNIC struct {
	Network string `json:"network"`          // network on the source
	MAC     string `json:"mac,omitempty"`    // if empty, an address is generated
	Bridge  string `json:"bridge,omitempty"` // bridge on this host; empty means NAT
	// Private is the guest-only network that the NIC uses instead of a bridge or NAT.
	Private string `json:"private,omitempty"`
	VLAN    int    `json:"vlan,omitempty"`
}

// Additional phases of an ImportExportProgress.
const (
	ExportUnpacking = "unpacking" // unpacking disks that cannot be read in place
	// These are the phases of importing a running physical machine (P2V). Changed blocks are
	// detected first while the machine runs, and then while its file systems are frozen.
	ExportComparing = "comparing"
	ExportFrozen    = "standing still"
)

// Export formats.
const (
	ExportVmctl = "vmctl" // the complete guest, including memory
	ExportOVA   = "ova"
	ExportQcow2 = "qcow2"
	ExportVMDK  = "vmdk"
	ExportVHDX  = "vhdx"
)

// ExportFormats lists all export formats.
var ExportFormats = []string{ExportVmctl, ExportOVA, ExportQcow2, ExportVMDK, ExportVHDX}

// TargetDevice describes a block device of the node that an export may overwrite.
type TargetDevice struct {
	Path     string   `json:"path"`
	Name     string   `json:"name"` // vendor and model
	Size     int64    `json:"size"`
	Contents []string `json:"contents"`
	// Mark is a checksum of this description. A client passes it as ExportOptions.Replace to
	// confirm that the user has agreed to overwrite exactly this device.
	Mark string `json:"mark"`
}
