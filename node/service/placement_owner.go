package service

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"vmctl/ha/placement"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/vm"
)

// PlaceGuest returns the node on which a new guest should be created. It reserves nothing. If no node
// fits, it returns this one, whose refusal to create the guest then has the details.
func (c *GuestCommands) PlaceGuest(ctx context.Context, spec vm.Spec) (api.GuestPlacement, error) {
	here := api.GuestPlacement{Node: c.Node}
	if !c.Members.IsGrown() {
		return here, nil
	}
	if resource := hostBoundResource(spec); resource != "" {
		here.Reason = "the guest uses " + resource + " of this host"
		return here, nil
	}
	if home := spec.Recovery.Home; slices.Contains(c.Members.Peers(), home) || home == c.Node {
		return api.GuestPlacement{Node: home, Reason: "it is the guest's home node"}, nil
	}
	host, _ := c.hostFor(ctx, spec)
	complete := spec.WithDefaults(c.withPeer(host, ""))
	complete.Machine = spec.Machine // the owner chooses a default that it supports
	choice := c.chooseOwner(complete)
	return api.GuestPlacement{Node: cmp.Or(choice.Host, c.Node), Reason: choice.Reason}, nil
}

// hostBoundResource names something in a spec that other hosts would not find, or returns "".
func hostBoundResource(spec vm.Spec) string {
	files := []string{spec.Kernel, spec.Initrd}
	for _, d := range spec.Disks {
		files = append(files, d.Image, d.Path)
	}
	for _, d := range spec.CDROMs {
		files = append(files, d.Image)
	}
	for _, file := range files {
		if file != "" && !strings.HasPrefix(file, "https://") && !strings.HasPrefix(file, "http://") {
			return "the file " + file
		}
	}
	for _, nic := range spec.NICs {
		if nic.Tap != "" {
			return "the tap device " + nic.Tap
		} else if len(nic.Forward) > 0 {
			return "a forwarded port"
		}
	}
	return ""
}

// thinDiskAllowance is the free space that a host needs for a new thin disk to be chosen as its owner.
const thinDiskAllowance = 4 * vm.GiB

// chooseOwner ranks all nodes for a new guest. spec must have its defaults.
func (c *GuestCommands) chooseOwner(spec vm.Spec) placement.Choice {
	var candidates, replicaHosts []placement.Host
	r := placementRequest{spec: spec, diskBytes: map[string]int64{}}
	for _, d := range spec.Disks {
		if r.diskBytes[d.Name] = int64(d.Size); !d.Preallocate {
			r.diskBytes[d.Name] = int64(min(cmp.Or(d.Size, thinDiskAllowance), thinDiskAllowance))
		}
	}
	if spec.Protection.Level != vm.ProtectNone {
		replicaHosts = []placement.Host{}
	}
	for _, node := range append([]string{c.Node}, c.Members.Peers()...) {
		h := c.placementHost(r, node)
		if only := spec.Protection.ReplicaOn; replicaHosts != nil && (only == "" || only == node) {
			replicaHosts = append(replicaHosts, h)
		}
		h.Unfit = cmp.Or(h.Unfit, c.whyUnfitToOwn(spec, node))
		candidates = append(candidates, h)
	}
	all, running := c.placedGuests(nil)
	guest := admission.Guest{Spec: spec}.ForPlacement()
	if choice := placement.ChooseOwner(candidates, replicaHosts, all, guest); choice.Host != "" { // leave room for the stopped guests too, if possible
		return choice
	}
	return placement.ChooseOwner(candidates, replicaHosts, running, guest)
}

// whyUnfitToOwn adds to whyUnfit what only the owner needs.
func (c *GuestCommands) whyUnfitToOwn(spec vm.Spec, node string) string {
	if node == spec.Protection.ReplicaOn {
		return "it is to hold the replica"
	}
	info, _ := c.RecordSyncer.InfoOf(node)
	if spec.Accel == vm.AccelKVM && node != c.Node && !info.QEMU.KVM.FeaturesKnown() {
		return "it cannot use KVM"
	}
	for _, d := range spec.Disks {
		if _, mapped := info.Pools.Find(d.Pool); d.Pool != "" && d.Pool != vm.LocalPool && !mapped {
			return "it has no pool " + d.Pool
		}
	}
	mappings, _ := c.deviceMappings().All()
	for _, d := range spec.Devices {
		if mappings[d.Name].On[node] == "" {
			return "it has no mapping for the device " + d.Name
		}
	}
	return ""
}

// explainOwner says, for `ha why`, whether this node was the best one for a guest that it is creating.
func (c *GuestCommands) explainOwner(spec vm.Spec) string {
	if choice := c.chooseOwner(spec); choice.Host == c.Node && hostBoundResource(spec) == "" {
		return "as the owner, " + choice.Reason
	}
	return "it was created on " + c.Node + " by request"
}
