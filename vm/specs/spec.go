package specs

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"

	"vmctl/vm/cloudinit"
)

// Spec is the configuration of a guest. Its field names are those of the command line and the spec
// file. A stored spec has passed WithDefaults and vm.Validate. CONTRIBUTING.md says how to add a field.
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

	// AllowIn and AllowOut are the rules of the guest's firewall; see Rule.
	AllowIn  []string `yaml:"allow_in,omitempty" json:"allow_in,omitempty" msgpack:"allow_in,omitempty"`
	AllowOut []string `yaml:"allow_out,omitempty" json:"allow_out,omitempty" msgpack:"allow_out,omitempty"`

	Attachments []Attachment `yaml:"attachments,omitempty" json:"attachments,omitempty" msgpack:"attachments,omitempty"`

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
	// NoUDPOffloads keeps virtio NICs from offering what only newer host kernels have. A boot sets it.
	NoUDPOffloads bool `yaml:"no_udp_offloads,omitempty" json:"no_udp_offloads,omitempty" msgpack:"no_udp_offloads,omitempty"`

	Protection Protection `yaml:"protection,omitempty" json:"protection" msgpack:"protection"`
	Restart    Restart    `yaml:"restart,omitempty" json:"restart" msgpack:"restart"`
	// Isolation selects whether the guard freezes or kills the guest when this host loses its lease
	// on the guest.
	Isolation string `yaml:"isolation,omitempty" json:"isolation,omitempty" msgpack:"isolation,omitempty"`
	// Recovery is the start, failover and failback policy. msgpack omits it while it is empty, so
	// that the encoding of a stored spec does not change.
	Recovery  Recovery `yaml:"recovery,omitempty" json:"recovery" msgpack:"recovery,omitempty"`
	Autostart bool     `yaml:"autostart,omitempty" json:"autostart" msgpack:"autostart"`
	// Standby selects whether a QEMU is started in advance on the peer for a fast failover. nil
	// means true.
	Standby *bool `yaml:"standby,omitempty" json:"standby,omitempty" msgpack:"standby,omitempty"`

	// PVPanic, RNG and GuestAgent are enabled by default. nil means that the user has not set them.
	PVPanic    *bool `yaml:"pvpanic,omitempty" json:"pvpanic,omitempty" msgpack:"pvpanic,omitempty"`
	RNG        *bool `yaml:"rng,omitempty" json:"rng,omitempty" msgpack:"rng,omitempty"`
	GuestAgent *bool `yaml:"guest_agent,omitempty" json:"guest_agent,omitempty" msgpack:"guest_agent,omitempty"`

	// GenerationID adds the VM generation ID device. The ID itself is no part of the spec, because no copy of the guest may inherit it.
	GenerationID *bool `yaml:"generation_id,omitempty" json:"generation_id,omitempty" msgpack:"generation_id,omitempty"`
	// SATATrim offers TRIM on the SATA disks of a protected guest, where QEMU can do that safely.
	SATATrim *bool `yaml:"sata_trim,omitempty" json:"sata_trim,omitempty" msgpack:"sata_trim,omitempty"`

	Devices []Device `yaml:"devices,omitempty" json:"devices,omitempty" msgpack:"devices,omitempty"`

	Description string            `yaml:"description,omitempty" json:"description,omitempty" msgpack:"description,omitempty"`
	Labels      map[string]string `yaml:"labels,omitempty" json:"labels,omitempty" msgpack:"labels,omitempty"`
	// Template marks a guest that is only cloned, and cannot be started.
	Template bool `yaml:"template,omitempty" json:"template,omitempty" msgpack:"template,omitempty"`
	// Locked protects the guest from being removed, from losing a disk, and from being overwritten by a restore.
	Locked bool `yaml:"locked,omitempty" json:"locked,omitempty" msgpack:"locked,omitempty"`
	// OriginalName is the name before the first rename. Checkpoints carry a hash that covers the name, and
	// must stay valid over a rename.
	OriginalName string `yaml:"-" json:"-" msgpack:"original_name,omitempty"`
}

// HardwareOnlySpec returns a guest's spec reduced to its virtual hardware. Guests with equal
// results need only one check of whether another host can resume them. A field counts as hardware
// unless it is cleared here, so that the check covers a new setting by itself.
func HardwareOnlySpec(s Spec) Spec {
	s.Name, s.UUID, s.OriginalName, s.Description, s.Labels, s.Template = "trial", "", "", "", nil, false
	s.Locked = false
	s = s.WithoutWalls()
	s.OS, s.Initrd, s.Append, s.Boot = "", "", "", nil
	if s.Kernel != "" && s.Virtio == VirtioLegacy { // its disks are legacy devices only if the BIOS need not boot from them
		s.Kernel = "kernel"
	} else {
		s.Kernel = ""
	}
	s.Protection, s.Restart, s.Recovery, s.Limits = Protection{}, Restart{}, Recovery{}, Limits{}
	s.Isolation, s.Autostart, s.Standby = "", false, nil
	s.CDROMs, s.Devices = WithoutCDMedia(s.CDROMs), s.EmptyPorts()
	if s.CloudInit != nil {
		s.CloudInit = new(cloudinit.CloudInit)
	}
	s.Attachments = slices.Clone(s.Attachments)
	for i, a := range s.Attachments {
		s.Attachments[i] = Attachment{Name: fmt.Sprint("stored", a.Slot), Slot: a.Slot, Bus: a.Bus}
	}
	disks, nics := s.Disks, s.NICs
	s.Disks, s.NICs = nil, nil
	for i, d := range disks {
		d.Name, d.Serial, d.Format = fmt.Sprintf("disk%d", i), "", FormatRaw
		d.Size, d.Image, d.Path, d.Pool, d.ReplicaPool, d.Volume = 0, "", "", "", "", ""
		s.Disks = append(s.Disks, d)
	}
	for i, n := range nics {
		if n.Type != NICUser { // user networking has its own migration state
			n.Type = NICBridge
		}
		n.MAC = fmt.Sprintf("52:54:00:00:00:%02x", i)
		n.Bridge, n.Tap, n.Network, n.Forward, n.VLAN, n.Filter, n.IP = "", "", "", nil, 0, "", nil
		s.NICs = append(s.NICs, n)
	}
	return s
}

// HardwareHash returns a hash that identifies a result of HardwareOnlySpec.
func HardwareHash(hardware Spec) string {
	data, err := json.Marshal(hardware)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))
}
