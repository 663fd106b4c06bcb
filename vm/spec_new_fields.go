package vm

import (
	"maps"
	"slices"
)

// SpecFieldsSinceRelease lists the spec fields that were added since the last vmctl release. A peer
// running that release would ignore them and run different virtual hardware. Nodes exchange these
// names, so they must not change.
var SpecFieldsSinceRelease = slices.Sorted(maps.Keys(Spec{}.newFieldUse()))

// FTWithVhost is the entry of SpecFieldsSinceRelease for a combination that release 0.3.0 would
// run without buffering its output.
const FTWithVhost = "ft with vhost-net"

func (s Spec) newFieldUse() map[string]bool {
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

// FieldsUnknownToLastRelease returns the entries of SpecFieldsSinceRelease that the spec uses.
func (s Spec) FieldsUnknownToLastRelease() []string {
	used := s.newFieldUse()
	return slices.DeleteFunc(slices.Clone(SpecFieldsSinceRelease), func(field string) bool { return !used[field] })
}
