package vm

import (
	"time"

	"vmctl/vm/cloudinit"
	"vmctl/vm/guard"
	"vmctl/vm/network"
)

// Spec is what the user asked for, in the words of the command line and of the
// spec file. A stored spec has gone through Defaults and Validate.
type Spec struct {
	Name    string `yaml:"name" json:"name" msgpack:"name"`
	UUID    string `yaml:"uuid,omitempty" json:"uuid,omitempty" msgpack:"uuid,omitempty"`
	CPUs    int    `yaml:"cpus,omitempty" json:"cpus,omitempty" msgpack:"cpus,omitempty"`
	Memory  Size   `yaml:"memory,omitempty" json:"memory,omitempty" msgpack:"memory,omitempty"`
	Machine string `yaml:"machine,omitempty" json:"machine,omitempty" msgpack:"machine,omitempty"`
	// CPU is QEMU's CPU model, with its +feature list if any. Defaults expands "auto" and the
	// names of levels, such as x86-64-v3.
	CPU   string `yaml:"cpu,omitempty" json:"cpu,omitempty" msgpack:"cpu,omitempty"`
	Accel string `yaml:"accel,omitempty" json:"accel,omitempty" msgpack:"accel,omitempty"`

	Disks []Disk `yaml:"disks,omitempty" json:"disks,omitempty" msgpack:"disks,omitempty"`
	NICs  []NIC  `yaml:"nics,omitempty" json:"nics,omitempty" msgpack:"nics,omitempty"`

	// Kernel, Initrd and Append boot a kernel directly. The files are copied
	// into the guest's directory when it is created, for the peer needs them too.
	Kernel string `yaml:"kernel,omitempty" json:"kernel,omitempty" msgpack:"kernel,omitempty"`
	Initrd string `yaml:"initrd,omitempty" json:"initrd,omitempty" msgpack:"initrd,omitempty"`
	Append string `yaml:"append,omitempty" json:"append,omitempty" msgpack:"append,omitempty"`
	// CloudInit is what the guest is told when it boots; nil: it has no disk for that.
	CloudInit *cloudinit.CloudInit `yaml:"cloud_init,omitempty" json:"cloud_init,omitempty" msgpack:"cloud_init,omitempty"`
	// Display is the guest's screen: none, or vnc.
	Display string `yaml:"display,omitempty" json:"display,omitempty" msgpack:"display,omitempty"`

	// OS chooses the defaults of the hardware. It and Firmware are empty for the usual: linux, bios.
	OS         string  `yaml:"os,omitempty" json:"os,omitempty" msgpack:"os,omitempty"`
	Firmware   string  `yaml:"firmware,omitempty" json:"firmware,omitempty" msgpack:"firmware,omitempty"`
	SecureBoot *bool   `yaml:"secure_boot,omitempty" json:"secure_boot,omitempty" msgpack:"secure_boot,omitempty"`
	TPM        *bool   `yaml:"tpm,omitempty" json:"tpm,omitempty" msgpack:"tpm,omitempty"`
	Tablet     *bool   `yaml:"tablet,omitempty" json:"tablet,omitempty" msgpack:"tablet,omitempty"`
	CDROMs     []Drive `yaml:"cdroms,omitempty" json:"cdroms,omitempty" msgpack:"cdroms,omitempty"`
	// Boot names what is tried first: disks, and "cdrom".
	Boot []string `yaml:"boot,omitempty" json:"boot,omitempty" msgpack:"boot,omitempty"`

	// Hotplug, MaxCPUs and MaxMemory leave room for what is added while the guest runs.
	Hotplug   *bool  `yaml:"hotplug,omitempty" json:"hotplug,omitempty" msgpack:"hotplug,omitempty"`
	MaxCPUs   int    `yaml:"max_cpus,omitempty" json:"max_cpus,omitempty" msgpack:"max_cpus,omitempty"`
	MaxMemory Size   `yaml:"max_memory,omitempty" json:"max_memory,omitempty" msgpack:"max_memory,omitempty"`
	Limits    Limits `yaml:"limits,omitempty" json:"limits,omitzero" msgpack:"limits,omitempty"`

	// Queues is the number of queues of each virtio disk, and of queue pairs of each NIC with
	// vhost-net; 0 is one. Vhost is for virtio NICs on bridges.
	Queues int   `yaml:"queues,omitempty" json:"queues,omitempty" msgpack:"queues,omitempty"`
	Vhost  *bool `yaml:"vhost,omitempty" json:"vhost,omitempty" msgpack:"vhost,omitempty"`

	Protection Protection `yaml:"protection,omitempty" json:"protection" msgpack:"protection"`
	Restart    Restart    `yaml:"restart,omitempty" json:"restart" msgpack:"restart"`
	// Isolation is what happens to the guest when this host loses the lease.
	Isolation string `yaml:"isolation,omitempty" json:"isolation,omitempty" msgpack:"isolation,omitempty"`
	// Recovery is left out of the encoding while empty, as older agents have it.
	Recovery  Recovery `yaml:"recovery,omitempty" json:"recovery" msgpack:"recovery,omitempty"`
	Autostart bool     `yaml:"autostart,omitempty" json:"autostart" msgpack:"autostart"`
	// Standby is whether a QEMU waits on the peer to take the guest; nil: it does.
	Standby *bool `yaml:"standby,omitempty" json:"standby,omitempty" msgpack:"standby,omitempty"`

	// PVPanic, RNG and GuestAgent are on unless switched off; nil means the
	// user did not say.
	PVPanic    *bool `yaml:"pvpanic,omitempty" json:"pvpanic,omitempty" msgpack:"pvpanic,omitempty"`
	RNG        *bool `yaml:"rng,omitempty" json:"rng,omitempty" msgpack:"rng,omitempty"`
	GuestAgent *bool `yaml:"guest_agent,omitempty" json:"guest_agent,omitempty" msgpack:"guest_agent,omitempty"`
}

// Disk is one virtual disk. It is created empty from Size, or copied from
// Image, or is the existing file Path, which stays where it is and is never
// removed.
type Disk struct {
	Name   string `yaml:"name,omitempty" json:"name,omitempty" msgpack:"name,omitempty"`
	Size   Size   `yaml:"size,omitempty" json:"size,omitempty" msgpack:"size,omitempty"`
	Format string `yaml:"format,omitempty" json:"format,omitempty" msgpack:"format,omitempty"`
	Image  string `yaml:"image,omitempty" json:"image,omitempty" msgpack:"image,omitempty"`
	Path   string `yaml:"path,omitempty" json:"path,omitempty" msgpack:"path,omitempty"`
	// Preallocate takes the whole space at once, and keeps it: what the guest
	// discards is not given back.
	Preallocate bool `yaml:"preallocate,omitempty" json:"preallocate,omitempty" msgpack:"preallocate,omitempty"`
	// Bus is how the guest has it; empty: virtio.
	Bus string `yaml:"bus,omitempty" json:"bus,omitempty" msgpack:"bus,omitempty"`
	// Removable: it can be taken from the running guest. Slot is its place, from 1; 0: as in the list.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
}

// NIC is one network card.
type NIC struct {
	Type   string `yaml:"type,omitempty" json:"type,omitempty" msgpack:"type,omitempty"`
	Bridge string `yaml:"bridge,omitempty" json:"bridge,omitempty" msgpack:"bridge,omitempty"`
	Tap    string `yaml:"tap,omitempty" json:"tap,omitempty" msgpack:"tap,omitempty"`
	MAC    string `yaml:"mac,omitempty" json:"mac,omitempty" msgpack:"mac,omitempty"`
	// Forward lists ports of the host that lead into a guest on a user
	// network, as "tcp:127.0.0.1:8080:80".
	Forward []string `yaml:"forward,omitempty" json:"forward,omitempty" msgpack:"forward,omitempty"`
	// Model is the card that the guest sees; empty: virtio.
	Model string `yaml:"model,omitempty" json:"model,omitempty" msgpack:"model,omitempty"`
	// Network is one between guests alone. Its Bridge is made by vmctl.
	Network string `yaml:"network,omitempty" json:"network,omitempty" msgpack:"network,omitempty"`
	// VLAN, Filter and IP say what may pass; see network.Rules.
	VLAN   int      `yaml:"vlan,omitempty" json:"vlan,omitempty" msgpack:"vlan,omitempty"`
	Filter string   `yaml:"filter,omitempty" json:"filter,omitempty" msgpack:"filter,omitempty"`
	IP     []string `yaml:"ip,omitempty" json:"ip,omitempty" msgpack:"ip,omitempty"`
	// Removable and Slot are as those of a Disk.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
}

// Rules are what may pass the card's tap.
func (n NIC) Rules() network.Rules {
	return network.Rules{MAC: n.MAC, VLAN: n.VLAN, Filter: n.Filter, IP: n.IP}
}

// Protection says what the peer must be able to do when this host dies.
type Protection struct {
	Level string `yaml:"level,omitempty" json:"level" msgpack:"level"`
	// IntervalSeconds is the time between two checkpoints.
	IntervalSeconds float64 `yaml:"interval_seconds,omitempty" json:"interval_seconds,omitempty" msgpack:"interval_seconds,omitempty"`
	// ResyncRate bounds how many bytes of its disks a second are compared with, and
	// sent to, a replica that is made whole; 0: no bound.
	ResyncRate Size `yaml:"resync_rate,omitempty" json:"resync_rate,omitempty" msgpack:"resync_rate,omitempty"`
	// HotSet limits the activity log: how much of the disks a resync compares after a crash.
	HotSet Size `yaml:"hot_set,omitempty" json:"hot_set,omitempty" msgpack:"hot_set,omitempty"`
	// LatencySeconds is how long what the guest sends may be held, in the middle; with ProtectFT.
	LatencySeconds float64 `yaml:"latency_seconds,omitempty" json:"latency_seconds,omitempty" msgpack:"latency_seconds,omitempty"`
	// MaxSlowdown is for how much of its time, in percent, the guest may stand still for that;
	// 0: a quarter, or more of a guest that mostly waits.
	MaxSlowdown float64 `yaml:"max_slowdown,omitempty" json:"max_slowdown,omitempty" msgpack:"max_slowdown,omitempty"`
	// Degraded says what becomes of it while there is no peer; with ProtectFT.
	Degraded string `yaml:"degraded,omitempty" json:"degraded,omitempty" msgpack:"degraded,omitempty"`
}

// Resumes says whether the peer continues the guest, with its memory.
func (p Protection) Resumes() bool { return p.Level == ProtectResume || p.Level == ProtectFT }

// Latency is how long what the guest sends may be held.
func (p Protection) Latency() time.Duration {
	return time.Duration(either(p.LatencySeconds, defaultLatency) * float64(time.Second))
}

// HotSetLimit returns the limit of the activity log in bytes.
func (p Protection) HotSetLimit() int64 { return int64(either(p.HotSet, 4*GiB)) }

// Interval is the time between two checkpoints.
func (p Protection) Interval() time.Duration {
	return time.Duration(p.IntervalSeconds * float64(time.Second))
}

// Restart says whether a guest that ended is started again on this host.
type Restart struct {
	Policy string `yaml:"policy,omitempty" json:"policy" msgpack:"policy"`
	// Attempts is how many restarts may happen within WindowSeconds.
	Attempts      int     `yaml:"attempts,omitempty" json:"attempts,omitempty" msgpack:"attempts,omitempty"`
	WindowSeconds float64 `yaml:"window_seconds,omitempty" json:"window_seconds,omitempty" msgpack:"window_seconds,omitempty"`
	// BackoffSeconds is the wait before the first restart; it doubles with
	// each further one in the window.
	BackoffSeconds float64 `yaml:"backoff_seconds,omitempty" json:"backoff_seconds,omitempty" msgpack:"backoff_seconds,omitempty"`
	// OnCrash is where a guest starts again that has crashed; empty: CrashRestart.
	OnCrash string `yaml:"on_crash,omitempty" json:"on_crash,omitempty" msgpack:"on_crash,omitempty"`
	// SilenceSeconds is how long a guest with OnCrash may show no sign of life.
	SilenceSeconds float64 `yaml:"silence_seconds,omitempty" json:"silence_seconds,omitempty" msgpack:"silence_seconds,omitempty"`
}

// Values of Restart.OnCrash.
const (
	CrashRestart  = "restart"  // it boots
	CrashResume   = "resume"   // from its last checkpoint, on the peer, which has that
	CrashSnapshot = "snapshot" // from its last snapshot that has its memory
)

// Values of Spec.Accel.
const (
	AccelAuto = "auto"
	AccelKVM  = "kvm"
	AccelTCG  = "tcg"
)

// Values of Disk.Format.
const (
	FormatRaw   = "raw"
	FormatQcow2 = "qcow2"
)

// Values of NIC.Type.
const (
	NICUser   = "user"
	NICBridge = "bridge"
	NICTap    = "tap"
)

// Values of Protection.Level.
const (
	ProtectNone    = "none"
	ProtectRestart = "restart"
	ProtectResume  = "resume"
	ProtectFT      = "ft" // and what it has sent is never taken back
)

// Values of Protection.Degraded.
const (
	DegradedRun  = "run"  // it leaves at once
	DegradedHold = "hold" // nothing leaves that could be taken back
)

// Values of Spec.Isolation.
const (
	IsolationFreeze = string(guard.Freeze) // it goes on where it was when the lease is back
	IsolationStop   = string(guard.Stop)   // QEMU is killed, and the guest booted when the lease is back
)

// Values of Restart.Policy.
const (
	RestartNever     = "never"
	RestartOnFailure = "on-failure"
	RestartAlways    = "always"
)

// Bounds of what the fixed PCI addresses leave room for.
const (
	maxDisks = 12
	maxNICs  = 8
	maxCPUs  = 255
)

// on reads a switch that is on unless the user said otherwise.
func on(b *bool) bool { return b == nil || *b }

// Use is what a guest takes from its host.
type Use struct {
	Memory Size // bytes, guest RAM and QEMU's own
	Files  Size // of it, what is in a file of the host's tmpfs
	CPUs   int
}

// QEMU's own memory: measured at about 55 MB for a small guest, plus page
// tables and I/O buffers; under TCG the translated code comes on top.
const (
	overhead     = 128 * MiB
	translations = 256 * MiB
)

// ResourceUse says what the guest takes from the host at most. The RAM counts
// in full although its file is sparse, for the guest may write all of it. The
// screen's memory counts twice: QEMU has it, and the memory file a copy.
func (s Spec) ResourceUse() Use {
	memory := s.MemoryFile().Add(s.VideoMemory()).Add(overhead).Add(s.RAM() / 256)
	if s.Accel != AccelKVM {
		memory = memory.Add(translations)
	}
	return Use{Memory: memory, Files: s.MemoryFile(), CPUs: s.CPUs}
}
