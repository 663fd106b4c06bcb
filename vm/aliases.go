package vm

import "vmctl/vm/specs"

// Each name in this file stands for the same name in package specs, which new code uses directly.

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

const (
	AccelAuto                   = specs.AccelAuto
	AccelKVM                    = specs.AccelKVM
	AccelTCG                    = specs.AccelTCG
	BusFirmware                 = specs.BusFirmware
	BusSATA                     = specs.BusSATA
	BusTPM                      = specs.BusTPM
	BusVirtio                   = specs.BusVirtio
	DefaultMachine              = specs.DefaultMachine
	DegradedBlockOutput         = specs.DegradedBlockOutput
	DegradedSendOutput          = specs.DegradedSendOutput
	DisplayNone                 = specs.DisplayNone
	DisplayVNC                  = specs.DisplayVNC
	FTWithVhost                 = specs.FTWithVhost
	FailbackNever               = specs.FailbackNever
	FailbackWhenSynced          = specs.FailbackWhenSynced
	FirmwareBIOS                = specs.FirmwareBIOS
	FirmwareUEFI                = specs.FirmwareUEFI
	FormatQcow2                 = specs.FormatQcow2
	FormatRaw                   = specs.FormatRaw
	GiB                         = specs.GiB
	KiB                         = specs.KiB
	LocalPool                   = specs.LocalPool
	MaxCDROMs                   = specs.MaxCDROMs
	MiB                         = specs.MiB
	ModelE1000E                 = specs.ModelE1000E
	ModelVirtio                 = specs.ModelVirtio
	NICBridge                   = specs.NICBridge
	NICTap                      = specs.NICTap
	NICUser                     = specs.NICUser
	OSLinux                     = specs.OSLinux
	OSWindows                   = specs.OSWindows
	OnCrashReboot               = specs.OnCrashReboot
	OnCrashRestoreSnapshot      = specs.OnCrashRestoreSnapshot
	OnCrashResumeCheckpoint     = specs.OnCrashResumeCheckpoint
	OnLeaseExpiryFreeze         = specs.OnLeaseExpiryFreeze
	OnLeaseExpiryKill           = specs.OnLeaseExpiryKill
	PiB                         = specs.PiB
	ProtectFT                   = specs.ProtectFT
	ProtectNone                 = specs.ProtectNone
	ProtectRestart              = specs.ProtectRestart
	ProtectResume               = specs.ProtectResume
	RecoverLeaveStopped         = specs.RecoverLeaveStopped
	RecoverRestart              = specs.RecoverRestart
	RecoverResume               = specs.RecoverResume
	RestartAlways               = specs.RestartAlways
	RestartNever                = specs.RestartNever
	RestartOnFailure            = specs.RestartOnFailure
	SATAPorts                   = specs.SATAPorts
	TiB                         = specs.TiB
	VirtioLegacy                = specs.VirtioLegacy
	VirtioModern                = specs.VirtioModern
	WhyPCIRulesOutMemoryCapture = specs.WhyPCIRulesOutMemoryCapture
)

var (
	CheckGuestName         = specs.CheckGuestName
	CheckPoolName          = specs.CheckPoolName
	EditDisks              = specs.EditDisks
	EditNICs               = specs.EditNICs
	ErrBadSpec             = specs.ErrBadSpec
	HardwareHash           = specs.HardwareHash
	HardwareOnlySpec       = specs.HardwareOnlySpec
	HaveSameKernelAndDisks = specs.HaveSameKernelAndDisks
	IsPrivateISOFilename   = specs.IsPrivateISOFilename
	NewVolumeName          = specs.NewVolumeName
	ParseDiskResize        = specs.ParseDiskResize
	ParseLabelSelector     = specs.ParseLabelSelector
	ParseSize              = specs.ParseSize
	ParseSpec              = specs.ParseSpec
	PatchSpec              = specs.PatchSpec
	SpecErrorHints         = specs.SpecErrorHints
	SpecFieldsSinceRelease = specs.SpecFieldsSinceRelease
	WithExplicitNICFilters = specs.WithExplicitNICFilters
	WithoutCDMedia         = specs.WithoutCDMedia
	WithoutPools           = specs.WithoutPools
)
