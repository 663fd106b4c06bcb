package api

// ForeignGuest is a guest of another hypervisor, and what becomes of it here.
type ForeignGuest struct {
	Kind     string        `json:"kind"`             // of its description
	Name     string        `json:"name"`             // as it is called there
	System   string        `json:"system,omitempty"` // what runs in it, as it is called there
	CPUs     int           `json:"cpus"`
	Memory   int64         `json:"memory"`
	Firmware string        `json:"firmware"` // bios or uefi
	Disks    []ForeignDisk `json:"disks"`
	NICs     []ForeignNIC  `json:"nics"`
	// Left is what it has there and does not get here, Notes what is otherwise.
	Left  []string `json:"left"`
	Notes []string `json:"notes"`
}

// ForeignDisk is one of its disks.
type ForeignDisk struct {
	Name   string `json:"name"`   // here
	File   string `json:"file"`   // there; empty: there is none, and the disk is empty
	Format string `json:"format"` // of the file; empty while it is packed
	Size   int64  `json:"size"`
}

// ForeignNIC is one of its network cards.
type ForeignNIC struct {
	Network string `json:"network"`          // there
	MAC     string `json:"mac,omitempty"`    // empty: it gets one
	Bridge  string `json:"bridge,omitempty"` // here; empty: it is behind the host's address
	// Private is its network of guests alone, in place of both.
	Private string `json:"private,omitempty"`
	VLAN    int    `json:"vlan,omitempty"`
}

// More phases of an ExportWork.
const (
	ExportUnpacking = "unpacking" // disks that cannot be read as they are
	// Of a running machine: what has changed is looked for while it runs, and while its file systems
	// stand still.
	ExportComparing = "comparing"
	ExportFrozen    = "standing still"
)

// Formats of an export.
const (
	ExportVmctl = "vmctl" // all that the guest is, with its memory
	ExportOVA   = "ova"
	ExportQcow2 = "qcow2"
	ExportVMDK  = "vmdk"
	ExportVHDX  = "vhdx"
)

// ExportFormats are all of them.
var ExportFormats = []string{ExportVmctl, ExportOVA, ExportQcow2, ExportVMDK, ExportVHDX}

// TargetDevice is a disk of the node that an export may replace.
type TargetDevice struct {
	Path     string   `json:"path"`
	Name     string   `json:"name"` // vendor and model
	Size     int64    `json:"size"`
	Contents []string `json:"contents"`
	// Mark is the ExportOptions.Replace of one who was shown this.
	Mark string `json:"mark"`
}
