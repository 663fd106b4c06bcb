package vm

import (
	"time"

	"vmctl/vm/cloudinit"
	"vmctl/vm/guard"
	"vmctl/vm/network"
)

// Spec is the configuration of a guest. Its field names are those of the command line and the spec
// file. A stored spec has passed WithDefaults and Validate.
type Spec struct {
	Name    string `yaml:"name" json:"name" msgpack:"name"`
	UUID    string `yaml:"uuid,omitempty" json:"uuid,omitempty" msgpack:"uuid,omitempty"`
	CPUs    int    `yaml:"cpus,omitempty" json:"cpus,omitempty" msgpack:"cpus,omitempty"`
	Memory  Size   `yaml:"memory,omitempty" json:"memory,omitempty" msgpack:"memory,omitempty"`
	Machine string `yaml:"machine,omitempty" json:"machine,omitempty" msgpack:"machine,omitempty"`
	// CPU is QEMU's CPU model, with its +feature list if any. WithDefaults expands "auto" and the
	// names of levels, such as x86-64-v3.
	CPU   string `yaml:"cpu,omitempty" json:"cpu,omitempty" msgpack:"cpu,omitempty"`
	Accel string `yaml:"accel,omitempty" json:"accel,omitempty" msgpack:"accel,omitempty"`

	Disks []Disk `yaml:"disks,omitempty" json:"disks,omitempty" msgpack:"disks,omitempty"`
	NICs  []NIC  `yaml:"nics,omitempty" json:"nics,omitempty" msgpack:"nics,omitempty"`

	// Kernel, Initrd and Append configure direct kernel boot. The files are copied into the guest's
	// directory at creation, because the peer needs them too.
	Kernel string `yaml:"kernel,omitempty" json:"kernel,omitempty" msgpack:"kernel,omitempty"`
	Initrd string `yaml:"initrd,omitempty" json:"initrd,omitempty" msgpack:"initrd,omitempty"`
	Append string `yaml:"append,omitempty" json:"append,omitempty" msgpack:"append,omitempty"`
	// CloudInit is the content of the cloud-init seed disk. If it is nil, the guest has no seed
	// disk.
	CloudInit *cloudinit.CloudInit `yaml:"cloud_init,omitempty" json:"cloud_init,omitempty" msgpack:"cloud_init,omitempty"`
	// Display is "none" or "vnc".
	Display string `yaml:"display,omitempty" json:"display,omitempty" msgpack:"display,omitempty"`

	// OS selects the hardware defaults. An empty OS means linux, and an empty Firmware means bios.
	OS         string  `yaml:"os,omitempty" json:"os,omitempty" msgpack:"os,omitempty"`
	Firmware   string  `yaml:"firmware,omitempty" json:"firmware,omitempty" msgpack:"firmware,omitempty"`
	SecureBoot *bool   `yaml:"secure_boot,omitempty" json:"secure_boot,omitempty" msgpack:"secure_boot,omitempty"`
	TPM        *bool   `yaml:"tpm,omitempty" json:"tpm,omitempty" msgpack:"tpm,omitempty"`
	Tablet     *bool   `yaml:"tablet,omitempty" json:"tablet,omitempty" msgpack:"tablet,omitempty"`
	CDROMs     []Drive `yaml:"cdroms,omitempty" json:"cdroms,omitempty" msgpack:"cdroms,omitempty"`
	// Boot lists the boot devices to try first: disk names, and "cdrom".
	Boot []string `yaml:"boot,omitempty" json:"boot,omitempty" msgpack:"boot,omitempty"`

	// Hotplug allows disks and NICs to be added while the guest runs. MaxCPUs and MaxMemory are the
	// limits up to which vCPUs and memory can be added.
	Hotplug   *bool  `yaml:"hotplug,omitempty" json:"hotplug,omitempty" msgpack:"hotplug,omitempty"`
	MaxCPUs   int    `yaml:"max_cpus,omitempty" json:"max_cpus,omitempty" msgpack:"max_cpus,omitempty"`
	MaxMemory Size   `yaml:"max_memory,omitempty" json:"max_memory,omitempty" msgpack:"max_memory,omitempty"`
	Limits    Limits `yaml:"limits,omitempty" json:"limits,omitzero" msgpack:"limits,omitempty"`

	// Queues is the number of queues of each virtio disk; 0 means one. A NIC with vhost-net gets as
	// many queue pairs. Vhost enables vhost-net for virtio NICs on bridges.
	Queues int   `yaml:"queues,omitempty" json:"queues,omitempty" msgpack:"queues,omitempty"`
	Vhost  *bool `yaml:"vhost,omitempty" json:"vhost,omitempty" msgpack:"vhost,omitempty"`
	// Virtio is the interface of all virtio devices. Empty means VirtioModern.
	Virtio string `yaml:"virtio,omitempty" json:"virtio,omitempty" msgpack:"virtio,omitempty"`

	Protection Protection `yaml:"protection,omitempty" json:"protection" msgpack:"protection"`
	Restart    Restart    `yaml:"restart,omitempty" json:"restart" msgpack:"restart"`
	// Isolation selects whether the guard freezes or kills the guest when this host loses its lease
	// on the guest.
	Isolation string `yaml:"isolation,omitempty" json:"isolation,omitempty" msgpack:"isolation,omitempty"`
	// Recovery is the start, failover and failback policy. msgpack omits it while it is empty, so
	// that such a spec is encoded exactly as by older agents.
	Recovery  Recovery `yaml:"recovery,omitempty" json:"recovery" msgpack:"recovery,omitempty"`
	Autostart bool     `yaml:"autostart,omitempty" json:"autostart" msgpack:"autostart"`
	// Standby selects whether a QEMU is started in advance on the peer for a fast failover. nil
	// means true.
	Standby *bool `yaml:"standby,omitempty" json:"standby,omitempty" msgpack:"standby,omitempty"`

	// PVPanic, RNG and GuestAgent are enabled by default. nil means that the user has not set them.
	PVPanic    *bool `yaml:"pvpanic,omitempty" json:"pvpanic,omitempty" msgpack:"pvpanic,omitempty"`
	RNG        *bool `yaml:"rng,omitempty" json:"rng,omitempty" msgpack:"rng,omitempty"`
	GuestAgent *bool `yaml:"guest_agent,omitempty" json:"guest_agent,omitempty" msgpack:"guest_agent,omitempty"`

	Devices []Device `yaml:"devices,omitempty" json:"devices,omitempty" msgpack:"devices,omitempty"`

	Description string            `yaml:"description,omitempty" json:"description,omitempty" msgpack:"description,omitempty"`
	Labels      map[string]string `yaml:"labels,omitempty" json:"labels,omitempty" msgpack:"labels,omitempty"`
	// Template marks a guest that is only cloned, and cannot be started.
	Template bool `yaml:"template,omitempty" json:"template,omitempty" msgpack:"template,omitempty"`
	// OriginalName is the name before the first rename. Checkpoints carry a hash that covers the name, and
	// must stay valid over a rename.
	OriginalName string `yaml:"-" json:"-" msgpack:"original_name,omitempty"`
}

// Disk is a virtual disk. It is created empty with Size, or copied from Image, or is the existing
// file Path, which is used in place and never removed.
type Disk struct {
	Name   string `yaml:"name,omitempty" json:"name,omitempty" msgpack:"name,omitempty"`
	Size   Size   `yaml:"size,omitempty" json:"size,omitempty" msgpack:"size,omitempty"`
	Format string `yaml:"format,omitempty" json:"format,omitempty" msgpack:"format,omitempty"`
	Image  string `yaml:"image,omitempty" json:"image,omitempty" msgpack:"image,omitempty"`
	Path   string `yaml:"path,omitempty" json:"path,omitempty" msgpack:"path,omitempty"`
	// Preallocate allocates the full size at creation and ignores the guest's discards.
	Preallocate bool `yaml:"preallocate,omitempty" json:"preallocate,omitempty" msgpack:"preallocate,omitempty"`
	// Bus is the bus that the disk is attached to. Empty means virtio.
	Bus string `yaml:"bus,omitempty" json:"bus,omitempty" msgpack:"bus,omitempty"`
	// Removable allows the disk to be unplugged from the running guest. Slot is its position on the
	// bus, counted from 1; 0 means its position in the list.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
	// Pool is the storage pool in which the disk is created; empty means the host's default pool.
	// ReplicaPool is the peer's pool in which the replica is created; empty means the same as Pool. Like
	// Format, they do not follow a later move of the disk.
	Pool        string `yaml:"pool,omitempty" json:"pool,omitempty" msgpack:"pool,omitempty"`
	ReplicaPool string `yaml:"replica_pool,omitempty" json:"replica_pool,omitempty" msgpack:"replica_pool,omitempty"`
	// Volume is the disk's name in Pool if that pool is shared, and empty otherwise. vmctl chooses it.
	Volume string `yaml:"volume,omitempty" json:"volume,omitempty" msgpack:"volume,omitempty"`
}

// NIC is a virtual network interface.
type NIC struct {
	Type   string `yaml:"type,omitempty" json:"type,omitempty" msgpack:"type,omitempty"`
	Bridge string `yaml:"bridge,omitempty" json:"bridge,omitempty" msgpack:"bridge,omitempty"`
	Tap    string `yaml:"tap,omitempty" json:"tap,omitempty" msgpack:"tap,omitempty"`
	MAC    string `yaml:"mac,omitempty" json:"mac,omitempty" msgpack:"mac,omitempty"`
	// Forward lists the host ports that are forwarded to a guest with user networking, as
	// "tcp:127.0.0.1:8080:80".
	Forward []string `yaml:"forward,omitempty" json:"forward,omitempty" msgpack:"forward,omitempty"`
	// Model is the emulated device. Empty means virtio.
	Model string `yaml:"model,omitempty" json:"model,omitempty" msgpack:"model,omitempty"`
	// Network names a private network between guests. vmctl creates its Bridge.
	Network string `yaml:"network,omitempty" json:"network,omitempty" msgpack:"network,omitempty"`
	// VLAN, Filter and IP restrict the NIC's traffic; see network.NICRules.
	VLAN   int      `yaml:"vlan,omitempty" json:"vlan,omitempty" msgpack:"vlan,omitempty"`
	Filter string   `yaml:"filter,omitempty" json:"filter,omitempty" msgpack:"filter,omitempty"`
	IP     []string `yaml:"ip,omitempty" json:"ip,omitempty" msgpack:"ip,omitempty"`
	// Removable and Slot have the same meaning as in Disk.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
}

// TrafficRules returns the traffic rules for the NIC's tap.
func (n NIC) TrafficRules() network.NICRules {
	return network.NICRules{MAC: n.MAC, VLAN: n.VLAN, SourceMACFilter: n.Filter, AllowedSourceIPs: n.IP}
}

// Protection configures replication, and with it what the peer can recover when this host fails.
type Protection struct {
	Level string `yaml:"level,omitempty" json:"level" msgpack:"level"`
	// IntervalSeconds is the time between two checkpoints.
	IntervalSeconds float64 `yaml:"interval_seconds,omitempty" json:"interval_seconds,omitempty" msgpack:"interval_seconds,omitempty"`
	// ResyncRate limits the bytes per second that a resync compares with and sends to the replica.
	// 0 means no limit.
	ResyncRate Size `yaml:"resync_rate,omitempty" json:"resync_rate,omitempty" msgpack:"resync_rate,omitempty"`
	// HotSet limits how many bytes of the disks the activity log may mark as recently written, like
	// al-extents in DRBD. A resync after a crash compares the marked ranges.
	HotSet Size `yaml:"hot_set,omitempty" json:"hot_set,omitempty" msgpack:"hot_set,omitempty"`
	// LatencySeconds is the longest that outgoing frames wait for their checkpoint to begin. It
	// applies only to ProtectFT.
	LatencySeconds float64 `yaml:"latency_seconds,omitempty" json:"latency_seconds,omitempty" msgpack:"latency_seconds,omitempty"`
	// MaxSlowdown limits the percentage of time for which the guest is paused by the frequent
	// checkpoints that LatencySeconds requires. 0 means a third while the guest is busy.
	MaxSlowdown float64 `yaml:"max_slowdown,omitempty" json:"max_slowdown,omitempty" msgpack:"max_slowdown,omitempty"`
	// Degraded selects what happens to the guest's output while the peer is unavailable. It applies
	// to ProtectFT.
	Degraded string `yaml:"degraded,omitempty" json:"degraded,omitempty" msgpack:"degraded,omitempty"`
	// FastFailover lets the peer take the guest over without waiting for its lease to expire. It applies to
	// ProtectFT.
	FastFailover bool `yaml:"fast_failover,omitempty" json:"fast_failover,omitempty" msgpack:"fast_failover,omitempty"`
	// ReplicaOn names the node that should hold the replica in a cluster of more than two. If it is
	// empty, vmctl chooses.
	ReplicaOn string `yaml:"replica_on,omitempty" json:"replica_on,omitempty" msgpack:"replica_on,omitempty"`
}

// ResumesOnFailover reports whether a failover resumes the guest from a checkpoint, with its memory.
func (p Protection) ResumesOnFailover() bool { return p.Level == ProtectResume || p.Level == ProtectFT }

// OutputLatencyTarget returns the target delay of output buffering.
func (p Protection) OutputLatencyTarget() time.Duration {
	return time.Duration(orDefault(p.LatencySeconds, defaultLatency) * float64(time.Second))
}

// ActivityLogHotSetBytes returns how many bytes of the disks the DRBD-style activity log may mark
// as recently written. A resync after a crash compares the marked ranges.
func (p Protection) ActivityLogHotSetBytes() int64 { return int64(orDefault(p.HotSet, 4*GiB)) }

// CheckpointInterval returns the time between two checkpoints.
func (p Protection) CheckpointInterval() time.Duration {
	return time.Duration(p.IntervalSeconds * float64(time.Second))
}

// Restart is the policy for restarting a guest on this host after it has exited.
type Restart struct {
	Policy string `yaml:"policy,omitempty" json:"policy" msgpack:"policy"`
	// Attempts is the maximum number of restarts within WindowSeconds.
	Attempts      int     `yaml:"attempts,omitempty" json:"attempts,omitempty" msgpack:"attempts,omitempty"`
	WindowSeconds float64 `yaml:"window_seconds,omitempty" json:"window_seconds,omitempty" msgpack:"window_seconds,omitempty"`
	// BackoffSeconds is the delay before the first restart. It doubles with each further restart in
	// the window.
	BackoffSeconds float64 `yaml:"backoff_seconds,omitempty" json:"backoff_seconds,omitempty" msgpack:"backoff_seconds,omitempty"`
	// OnCrash selects the state from which a crashed guest restarts. Empty means OnCrashReboot.
	OnCrash string `yaml:"on_crash,omitempty" json:"on_crash,omitempty" msgpack:"on_crash,omitempty"`
	// SilenceSeconds is how long a guest may show no sign of life before it counts as crashed. It
	// applies only if OnCrash is set.
	SilenceSeconds float64 `yaml:"silence_seconds,omitempty" json:"silence_seconds,omitempty" msgpack:"silence_seconds,omitempty"`
}

// Values of Restart.OnCrash.
const (
	OnCrashReboot           = "restart"  // boot the guest
	OnCrashResumeCheckpoint = "resume"   // resume on the peer from the last checkpoint
	OnCrashRestoreSnapshot  = "snapshot" // restore the last snapshot that includes memory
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
	ProtectFT      = "ft" // like ProtectResume, and also buffers network output
)

// Values of Protection.Degraded.
const (
	DegradedSendOutput  = "run"  // send output unbuffered
	DegradedBlockOutput = "hold" // block output that a failover could roll back
)

// Values of Spec.Isolation.
const (
	OnLeaseExpiryFreeze = string(guard.FreezeOnLeaseExpiry) // freeze the guest until the lease returns
	OnLeaseExpiryKill   = string(guard.KillOnLeaseExpiry)   // kill QEMU, and boot the guest when the lease returns
)

// Values of Restart.Policy.
const (
	RestartNever     = "never"
	RestartOnFailure = "on-failure"
	RestartAlways    = "always"
)

// Device limits. The fixed PCI addresses determine maxDisks and maxNICs.
const (
	maxDisks = 12
	maxNICs  = 8
	maxCPUs  = 255
)

// isTrueOrUnset returns the value of an optional flag that defaults to true.
func isTrueOrUnset(b *bool) bool { return b == nil || *b }

// ResourceRequirements is the amount of host resources that a guest needs.
type ResourceRequirements struct {
	Memory      Size // guest RAM plus QEMU's overhead
	TmpfsMemory Size // the part of Memory that is a file on tmpfs
	CPUs        int
}

// Estimates of QEMU's own memory use. QEMU with a small guest was measured at about 55 MB, plus
// page tables and I/O buffers. TCG adds its translation cache.
const (
	qemuOverhead = 128 * MiB
	tcgCacheSize = 256 * MiB
)

// ResourceRequirements returns the maximum host resources that the guest uses. RAM counts in full
// although its file is sparse, because the guest may write all of it. Video memory counts twice:
// once in QEMU and once in the memory file.
func (s Spec) ResourceRequirements() ResourceRequirements {
	memory := s.MemoryFileSize().Add(s.VideoMemory()).Add(qemuOverhead).Add(s.RAMSize() / 256)
	if s.Accel != AccelKVM {
		memory = memory.Add(tcgCacheSize)
	}
	return ResourceRequirements{Memory: memory, TmpfsMemory: s.MemoryFileSize(), CPUs: s.CPUs}
}

// Bridges returns the host bridges to which the guest's NICs are attached.
func (s Spec) Bridges() (bridges []string) {
	for _, nic := range s.NICs {
		if nic.Type == NICBridge {
			bridges = append(bridges, nic.Bridge)
		}
	}
	return bridges
}
