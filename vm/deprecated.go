package vm

import "vmctl/vm/specs"

// The types of node/api have fields of these types. Programs that were written for a release name them here.
type (
	Device               = specs.Device
	Disk                 = specs.Disk
	DiskResize           = specs.DiskResize
	Drive                = specs.Drive
	Limits               = specs.Limits
	NIC                  = specs.NIC
	Protection           = specs.Protection
	Recovery             = specs.Recovery
	ResourceRequirements = specs.ResourceRequirements
	Restart              = specs.Restart
	Size                 = specs.Size
	Spec                 = specs.Spec
	SpecError            = specs.SpecError
)
