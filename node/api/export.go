package api

import (
	"context"

	"vmctl/vm/specs"
)

// ExportedGuest describes the guest in an export file.
type ExportedGuest struct {
	VM      string         `json:"vm"` // guest name at the time of the export
	UUID    string         `json:"uuid"`
	Time    Time           `json:"time"`   // capture time
	State   string         `json:"state"`  // guest state at the capture time
	Memory  bool           `json:"memory"` // the export includes RAM, so the imported guest resumes instead of booting
	Bytes   int64          `json:"bytes"`  // logical size
	Disks   []SnapshotDisk `json:"disks"`
	Machine string         `json:"machine"`
	QEMU    string         `json:"qemu"`
}

// ImportExportProgress is the progress or result of an export or import. Its phases are those of
// SnapshotProgress, plus ExportWriting and ExportReading.
type ImportExportProgress struct {
	SnapshotProgress
	Path  string         `json:"path"`
	Guest *ExportedGuest `json:"guest,omitempty"`
	// Foreign is set instead of Guest if the guest comes from another hypervisor.
	Foreign *ForeignGuest `json:"foreign,omitempty"`
	// At is the capture time of the disks when a running physical machine is imported (P2V).
	At *Time `json:"at,omitempty"`
	// Device describes the block device that an export would overwrite.
	Device *TargetDevice `json:"device,omitempty"`
	// RemainingSeconds is the estimated time left in the current phase, or 0 if unknown.
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"`
}

// Values of ImportExportProgress.Phase. The last phase of a dry run is "checked" (MigrationChecked).
const (
	ExportWriting = "writing"
	ExportReading = "reading"
)

// ExportOptions selects what to export and where to write it.
type ExportOptions struct {
	Path     string `json:"path"`     // path on the node; must not exist yet
	Snapshot string `json:"snapshot"` // snapshot name; empty means the current state
	NoMemory bool   `json:"no_memory"`

	// Format is the output format; the default is ExportVmctl. No other format includes memory.
	Format string `json:"format,omitempty"`
	// Device is a block device of the node. If set, one guest disk is written to it instead of to a
	// file.
	Device string `json:"device,omitempty"`
	// Disk selects the guest disk when the output holds only one. It may be empty if the guest has
	// a single disk.
	Disk string `json:"disk,omitempty"`
	// Replace confirms that Device may be overwritten, which takes two calls. The first, with an
	// empty Replace, only returns a TargetDevice that describes the device. The second passes that
	// TargetDevice's Mark as Replace.
	Replace string `json:"replace,omitempty"`
}

// ImportOptions selects what to import and configures the resulting guest.
type ImportOptions struct {
	Path string `json:"path"` // path on the node
	// Name, if set, imports the guest as a separate guest with this name and with a new UUID and
	// new addresses. If Name is empty, the guest keeps the identity it was exported with.
	Name     string `json:"name"`
	Start    bool   `json:"start"`
	NoMemory bool   `json:"no_memory"`
	Force    bool   `json:"force"` // skip the checks of disk space and failover capacity
	DryRun   bool   `json:"dry_run"`
	// AllowUnencrypted lets the guest's data go from encrypted to unencrypted storage.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`

	// Bridge is the bridge for the NICs of a guest from another hypervisor. If Bridge is empty,
	// each NIC uses the bridge with the name of its source network, or else a guest-only network.
	Bridge string `json:"bridge,omitempty"`
	// Networks maps networks of the source to bridges of this host, and takes precedence over Bridge. The value "user" means NAT.
	Networks map[string]string `json:"networks,omitempty"`
	// NICs is like Networks, with all the options of a NIC, and takes precedence over it.
	NICs map[string]specs.NIC `json:"nics,omitempty"`
	// Guest selects one guest, by name or ID, from an OVF that contains several.
	Guest string `json:"guest,omitempty"`
	// DiskDir is a further directory in which the imported guest's descriptor, such as an OVF or
	// VMX file, may refer to disks. The descriptor's own directory is always allowed.
	DiskDir string `json:"disk_dir,omitempty"`
	// CPUs and Memory override the values of a guest from another hypervisor; 0 keeps the source's
	// value.
	CPUs   int   `json:"cpus,omitempty"`
	Memory int64 `json:"memory,omitempty"`
	// Devices lists the disks to copy from a running machine, in which case Path is
	// ssh://USER@HOST. The default is all of the machine's own disks.
	Devices []string `json:"devices,omitempty"`
}

func (b *Backend) exportGuest(r request, options ExportOptions, onProgress func(ImportExportProgress)) (ImportExportProgress, error) {
	return b.ExportGuest(r.Context(), r.guest(), options, onProgress)
}

func (b *Backend) importGuest(r request, options ImportOptions, onProgress func(ImportExportProgress)) (ImportExportProgress, error) {
	path, err := b.imagePath(r, options.Path, options.AllowUnencrypted)
	if err == nil {
		options.Path = path
	} else if AsError(err).Code != NotFound { // the import reports a missing file
		return ImportExportProgress{}, err
	}
	return b.ImportGuest(r.Context(), options, onProgress)
}

// ExportGuest writes a guest of this node to a file. It calls onProgress with each progress update,
// and finally with the result.
func (c *Client) ExportGuest(
	ctx context.Context, guestName string, options ExportOptions, onProgress func(ImportExportProgress) error,
) (ImportExportProgress, error) {
	last, err := streamGuestCall(ctx, c, guestName, "export", options, onProgress)
	return last, requireExportDone(err, last)
}

// ImportGuest creates a guest from a file. It reports progress like ExportGuest.
func (c *Client) ImportGuest(ctx context.Context, options ImportOptions, onProgress func(ImportExportProgress) error) (ImportExportProgress, error) {
	last, err := streamCall(ctx, c, "/v1/import", "import "+options.Path, options, onProgress)
	return last, requireExportDone(err, last)
}

func requireExportDone(err error, last ImportExportProgress) error {
	if err == nil && last.Phase != SnapshotDone && last.Phase != MigrationChecked {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("See `vmctl events`.")
	}
	return err
}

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
	// AllowIn and AllowOut are the converted rules of its firewall.
	AllowIn  []string `json:"allow_in,omitempty"`
	AllowOut []string `json:"allow_out,omitempty"`
	// SecureBoot and TPM say whether the imported guest has them.
	SecureBoot bool `json:"secure_boot,omitempty"`
	TPM        bool `json:"tpm,omitempty"`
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
	Private   string `json:"private,omitempty"`
	Tap       string `json:"tap,omitempty"`
	VLAN      int    `json:"vlan,omitempty"`
	Trunk     string `json:"trunk,omitempty"`
	PortGroup string `json:"port_group,omitempty"` // on the source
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
