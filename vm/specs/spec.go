package specs

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"vmctl/vm/cloudinit"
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

func (s Spec) usedNewFields() map[string]bool {
	return map[string]bool{
		"cloud_init": s.CloudInit != nil, "os": s.OS != "", "firmware": s.Firmware != "", "tpm": s.TPM != nil, "tablet": s.Tablet != nil,
		"cdroms": len(s.CDROMs) > 0, "boot": len(s.Boot) > 0,
		"hotplug": s.Hotplug != nil, "max_cpus": s.MaxCPUs != 0, "max_memory": s.MaxMemory != 0, "limits": !s.Limits.IsZero(),
		"devices": len(s.Devices) > 0, "description": s.Description != "", "labels": len(s.Labels) > 0, "template": s.Template, "rename": s.OriginalName != "",
		"replica_on": s.Protection.ReplicaOn != "", "host_labels": len(s.Recovery.HostLabels) > 0,
		"virtio": s.Virtio != "", "queues": s.Queues != 0, "vhost": s.Vhost != nil, FTWithVhost: s.DivertsOutput(),
		"slot":           slices.ContainsFunc(s.Disks, func(d Disk) bool { return d.Slot != 0 }) || slices.ContainsFunc(s.NICs, func(n NIC) bool { return n.Slot != 0 }),
		"rules of cards": slices.ContainsFunc(s.NICs, func(n NIC) bool { return n.Network+n.Filter != "" || n.VLAN != 0 || len(n.IP) > 0 }),
		"pool":           slices.ContainsFunc(s.Disks, func(d Disk) bool { return d.Pool+d.ReplicaPool != "" }),
		"bus":            slices.ContainsFunc(s.Disks, func(d Disk) bool { return d.Bus != "" }),
		"model":          slices.ContainsFunc(s.NICs, func(n NIC) bool { return n.Model != "" }),
	}
}

// SpecFieldsSinceRelease lists the spec fields that were added since the last vmctl release. A peer
// running that release would ignore them and run different virtual hardware. Nodes exchange these
// names, so they must not change.
var SpecFieldsSinceRelease = slices.Sorted(maps.Keys(Spec{}.usedNewFields()))

// FTWithVhost is the entry of SpecFieldsSinceRelease for a combination that release 0.3.0 would
// run without buffering its output.
const FTWithVhost = "ft with vhost-net"

// FieldsUnknownToLastRelease returns the entries of SpecFieldsSinceRelease that the spec uses.
func (s Spec) FieldsUnknownToLastRelease() []string {
	used := s.usedNewFields()
	return slices.DeleteFunc(slices.Clone(SpecFieldsSinceRelease), func(field string) bool { return !used[field] })
}

// HardwareOnlySpec returns a guest's spec reduced to its virtual hardware. Guests with equal
// results need only one check of whether the other host can resume them.
func HardwareOnlySpec(s Spec) Spec {
	shape := Spec{
		Name: "trial", Machine: s.Machine, CPU: s.CPU, CPUs: s.CPUs, Memory: s.Memory, Accel: s.Accel, Display: s.Display,
		Hotplug: s.Hotplug, MaxCPUs: s.MaxCPUs, MaxMemory: s.MaxMemory, Queues: s.Queues, Vhost: s.Vhost, Virtio: s.Virtio,
		PVPanic: s.PVPanic, RNG: s.RNG, GuestAgent: s.GuestAgent,
		Firmware: s.Firmware, SecureBoot: s.SecureBoot, TPM: s.TPM, Tablet: s.Tablet, CDROMs: WithoutCDMedia(s.CDROMs), Devices: s.EmptyPorts(),
	}
	if s.CloudInit != nil {
		shape.CloudInit = new(cloudinit.CloudInit)
	}
	for i, d := range s.Disks {
		shape.Disks = append(shape.Disks, Disk{Name: fmt.Sprintf("disk%d", i), Format: FormatRaw, Preallocate: d.Preallocate, Bus: d.Bus, Removable: d.Removable, Slot: d.Slot})
	}
	for i, n := range s.NICs {
		nic := NIC{Type: NICBridge, Model: n.Model, Removable: n.Removable, Slot: n.Slot, MAC: fmt.Sprintf("52:54:00:00:00:%02x", i)}
		if n.Type == NICUser {
			nic.Type = NICUser // user networking has its own migration state
		}
		shape.NICs = append(shape.NICs, nic)
	}
	return shape
}

// HardwareHash returns a hash that identifies a result of HardwareOnlySpec.
func HardwareHash(hardware Spec) string {
	data, err := json.Marshal(hardware)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))
}
