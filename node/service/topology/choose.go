package topology

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/ha/placement"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/registry"
	"vmctl/vm/specs"
)

// This file chooses the owners and the partners of a grown cluster's guests.

// placementRequest asks for a partner.
type placementRequest struct {
	spec  specs.Spec
	owner string // the guest's owner, if that is not this node
	only  string // the node that the user wants, or ""
	force bool   // accept a node that does not fit
	// diskBytes is the space that each disk of an existing guest uses, by name.
	diskBytes map[string]int64
	isSeeded  bool // the node has the guest's disks already
	// promised is the space that copies in progress may still need, by node.
	promised map[string]int64
}

// whyUnfit returns why a node cannot take a guest whatever its free memory, or "".
func (t *grown) whyUnfit(r placementRequest, node string) string {
	info, received := t.Peers.InfoOf(node)
	switch away := t.Peers.DescribeAbsence(node); {
	case node == t.Node && info.Maintenance:
		return "it is in maintenance or shutting down"
	case node == t.Node:
	case away != "":
		return "it " + strings.TrimPrefix(away, node+" ")
	case !received || !t.Peers.IsReachable(node):
		return "it does not answer"
	case info.MissingPrerequisites[r.spec.UUID] != "":
		return info.MissingPrerequisites[r.spec.UUID]
	}
	if err := cmp.Or(info.CheckSupportsSpec(r.spec), checkCPUModelOn(r.spec, info)); err != nil {
		return events.JoinLines(err.Error())
	}
	if shortfall := info.Offer.ShortfallFor(r.spec, specs.NICNeeds{}, node); shortfall.PreventsStart {
		return shortfall.Text
	}
	return cmp.Or(missingLabel(r.spec, info.Labels), missingNetwork(r.spec, info), t.missingDevice(r.spec, node), t.missingStorage(r, node))
}

func checkCPUModelOn(spec specs.Spec, info cluster.NodeInfo) error {
	if missing := info.QEMU.CPUSupportFor(spec.Accel).MissingFeatures(spec.CPU); len(missing) > 0 {
		return fmt.Errorf("its CPU lacks %s", strings.Join(missing, ", "))
	}
	if len(info.QEMU.Machines) > 0 && spec.Machine != "" && !slices.Contains(info.QEMU.Machines, spec.Machine) && strings.HasPrefix(spec.Machine, "pc-q35-") {
		return fmt.Errorf("its QEMU lacks the machine type %s", spec.Machine)
	}
	return nil
}

func missingLabel(spec specs.Spec, labels map[string]string) string {
	if label := firstMissingLabel(spec, labels); label != "" {
		return "it lacks the label " + label
	}
	return ""
}

func missingNetwork(spec specs.Spec, info cluster.NodeInfo) string {
	for _, nic := range spec.NICs {
		if nic.Type == specs.NICBridge && nic.Network == "" && !slices.Contains(info.Bridges, nic.Bridge) { // vmctl creates the bridge of a guest-only network
			return "it has no bridge " + nic.Bridge
		}
	}
	if bridge := info.Uplinks.FirstLost(spec.Bridges()); bridge != "" {
		return hostnet.UplinkText(bridge, info.Uplinks[bridge])
	}
	return ""
}

func (t *grown) missingDevice(spec specs.Spec, node string) string {
	for _, d := range spec.Devices {
		if all, _ := t.devices.Mappings().All(); d.Required && all[d.Name].On[node] == "" {
			return "it has no mapping for the required device " + d.Name
		}
	}
	return ""
}

func (t *grown) missingStorage(r placementRequest, node string) string {
	needed := map[string]int64{}
	if info := t.Peers.Info(node); slices.Contains(info.Seeds, r.spec.UUID) { // the seed occupies the space that the guest needs
		r.diskBytes = nil
	}
	for _, d := range r.spec.LocalDisks() {
		space, pool, err := t.storage.ReplicaSpace(node, d.PoolForCopy(t.storage.PoolOfNewDisk(d)))
		if err != nil {
			return api.AsError(err).Message
		}
		if needed[pool] += r.diskBytes[d.Name]; needed[pool] > space.Free {
			return fmt.Sprintf("the disks need %v, but its pool %s has only %v free", specs.Size(needed[pool]), pool, specs.Size(space.Free))
		} else if needed[pool] > 0 && needed[pool]+r.promised[node] > space.Free {
			return fmt.Sprintf("the disks need %v, and other guests' copies need up to %v of the %v that its pool %s has free",
				specs.Size(needed[pool]), specs.Size(r.promised[node]), specs.Size(space.Free), pool)
		}
	}
	return t.storage.SharedDiskMismatchOn(node, r.spec)
}

func (t *grown) placementHost(r placementRequest, node string) placement.Host {
	info, _ := t.Peers.InfoOf(node)
	return placement.Host{Name: node, Capacity: admission.PlacementResources(t.capacity.OfHost(node).Capacity), Load: info.Load, Unfit: t.whyUnfit(r, node)}
}

// withoutShortfall marks the hosts as unfit that offer the guest less than its owner does.
func (t *grown) withoutShortfall(r placementRequest, hosts []placement.Host) []placement.Host {
	offer := t.Peers.Offer()
	if r.owner != "" && r.owner != t.Node {
		offer = t.Peers.Info(r.owner).Offer
	}

	hosts = slices.Clone(hosts)
	for i, host := range hosts {
		hosts[i].Unfit = cmp.Or(host.Unfit, t.Peers.Info(host.Name).Offer.ShortfallAfterMove(r.spec, offer, host.Name).Text)
	}
	return hosts
}

// avoidableShortfall describes what a guest of this node would miss on its partner, if another node could do better.
func (t *grown) avoidableShortfall(spec specs.Spec, partner string) string {
	shortfall := t.Peers.Shortfall(spec, partner)
	if shortfall.Text == "" {
		return ""
	}
	choice, err := t.choosePartner(placementRequest{spec: spec}, nil)
	if err != nil || t.Peers.Shortfall(spec, choice.Host).Text != "" {
		return ""
	}
	return shortfall.Text
}

// placedGuests returns all guests twice. In running, those that are meant to be stopped use nothing.
func (t *grown) placedGuests(reserved map[string]registry.Entry) (all, running []placement.Guest) {
	for _, g := range t.Guests.List() {
		known := t.capacity.AdmissionGuest(g)
		if p, e := g.State().Record().Placement, reserved[g.ID]; p != nil && e.Seat > p.Seat {
			known.Owner, known.Partner = e.Owner, e.Partner
		}
		placed := known.ForPlacement()
		placed.ApartFrom = apartFrom(known.Spec)
		if all = append(all, placed); !known.ShouldRun {
			placed.Uses = placement.Resources{}
		}
		running = append(running, placed)
	}
	return all, running
}

// choosePartner returns the best partner. reserved holds the choices that other nodes have made, but
// that may not have reached this node yet.
func (t *grown) choosePartner(r placementRequest, reserved map[string]registry.Entry) (placement.Choice, error) {
	r.promised = map[string]int64{}
	for uuid, e := range reserved {
		if uuid != r.spec.UUID {
			r.promised[e.Partner] += e.CopyBytes
		}
	}
	var hosts []placement.Host
	for _, node := range t.Peers.Names() {
		if r.only == "" || r.only == node {
			hosts = append(hosts, t.placementHost(r, node))
		}
	}
	barred, err := t.barredByEncryption(r, hosts)
	if err != nil {
		return placement.Choice{}, err
	}
	for i, host := range hosts {
		hosts[i].Unfit = cmp.Or(host.Unfit, barred[host.Name])
	}
	forcible := slices.DeleteFunc(slices.Clone(hosts), func(h placement.Host) bool { return barred[h.Name] != "" })

	all, running := t.placedGuests(reserved)
	placed := admission.Guest{Spec: r.spec, Owner: cmp.Or(r.owner, t.Node)}.ForPlacement()
	var choice placement.Choice
	for _, eligible := range t.preferEncrypted(r, t.withoutShortfall(r, hosts), hosts) { // a partner that loses packets is better than none
		if choice.Host == "" {
			choice = placement.Choose(eligible, all, placed) // leave room for the stopped guests too, if possible
		}
		if choice.Host == "" {
			choice = placement.Choose(eligible, running, placed)
		}
	}
	switch {
	case choice.Host != "":
	case r.force && len(forcible) > 0:
		i := max(0, slices.IndexFunc(forcible, func(h placement.Host) bool { return t.Peers.IsReachable(h.Name) }))
		choice.Host, choice.Reason = forcible[i].Name, "no node fits: "+choice.Reason
	case r.only == t.Node:
		return choice, api.Errorf(api.Conflict, "node %s owns it, and cannot have its replica too", t.Node).
			WithHint("Name another node, or migrate the guest first.")
	case r.only != "" && len(hosts) == 0:
		return choice, api.Errorf(api.NotFound, "no other node is named %.70q", r.only).WithHint("`vmctl cluster status` lists them.")
	default:
		return choice, api.Errorf(api.Conflict, "no node can take it: %s", choice.Reason)
	}
	return choice, nil
}

func (t *grown) PlaceGuest(ctx context.Context, spec specs.Spec) (api.GuestPlacement, error) {
	here := api.GuestPlacement{Node: t.Node}
	if resource := hostBoundResource(spec); resource != "" {
		here.Reason = "the guest uses " + resource + " of this host"
		return here, nil
	}
	if home := spec.Recovery.Home; slices.Contains(t.Peers.Names(), home) || home == t.Node {
		return api.GuestPlacement{Node: home, Reason: "it is the guest's home node"}, nil
	}
	host, _ := t.hardware.For(ctx, spec)
	complete := spec.WithDefaults(t.hardware.WithPartner(host, ""))
	complete.Machine = spec.Machine // the owner chooses a default that it supports
	choice := t.chooseOwner(complete)
	return api.GuestPlacement{Node: cmp.Or(choice.Host, t.Node), Reason: choice.Reason}, nil
}

// hostBoundResource names something in a spec that other hosts would not find, or returns "".
func hostBoundResource(spec specs.Spec) string {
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
const thinDiskAllowance = 4 * specs.GiB

// chooseOwner ranks all nodes for a new guest. spec must have its defaults.
func (t *grown) chooseOwner(spec specs.Spec) placement.Choice {
	var candidates, replicaHosts []placement.Host
	r := placementRequest{spec: spec, diskBytes: map[string]int64{}}
	for _, d := range spec.Disks {
		if r.diskBytes[d.Name] = int64(d.Size); !d.Preallocate {
			r.diskBytes[d.Name] = int64(min(cmp.Or(d.Size, thinDiskAllowance), thinDiskAllowance))
		}
	}
	if spec.Protection.Level != specs.ProtectNone {
		replicaHosts = []placement.Host{}
	}
	for _, node := range append([]string{t.Node}, t.Peers.Names()...) {
		h := t.placementHost(r, node)
		if only := spec.Protection.ReplicaOn; replicaHosts != nil && (only == "" || only == node) {
			replicaHosts = append(replicaHosts, h)
		}
		h.Unfit = cmp.Or(h.Unfit, t.whyUnfitToOwn(spec, node))
		candidates = append(candidates, h)
	}
	all, running := t.placedGuests(nil)
	guest := admission.Guest{Spec: spec}.ForPlacement()
	if choice := placement.ChooseOwner(candidates, replicaHosts, all, guest); choice.Host != "" { // leave room for the stopped guests too, if possible
		return choice
	}
	return placement.ChooseOwner(candidates, replicaHosts, running, guest)
}

// whyUnfitToOwn adds to whyUnfit what only the owner needs.
func (t *grown) whyUnfitToOwn(spec specs.Spec, node string) string {
	if node == spec.Protection.ReplicaOn {
		return "it is to hold the replica"
	}
	info, _ := t.Peers.InfoOf(node)
	if spec.Accel == specs.AccelKVM && node != t.Node && !info.QEMU.KVM.FeaturesKnown() {
		return "it cannot use KVM"
	}
	for _, d := range spec.Disks {
		if _, mapped := info.Pools.Find(d.Pool); d.Pool != "" && d.Pool != specs.LocalPool && !mapped {
			return "it has no pool " + d.Pool
		}
	}
	mappings, _ := t.devices.Mappings().All()
	for _, d := range spec.Devices {
		if mappings[d.Name].On[node] == "" {
			return "it has no mapping for the device " + d.Name
		}
	}
	return ""
}

// explainOwner says, for `ha why`, whether this node was the best one for a guest that it is creating.
func (t *grown) explainOwner(spec specs.Spec) string {
	if choice := t.chooseOwner(spec); choice.Host == t.Node && hostBoundResource(spec) == "" {
		return "as the owner, " + choice.Reason
	}
	return "it was created on " + t.Node + " by request"
}

func (t *grown) WhyUnfit(spec specs.Spec, node string) string {
	return t.whyUnfit(placementRequest{spec: spec}, node)
}

func (t *grown) canSwitchOver(g *guest.Guest) bool {
	return t.WhyUnfit(g.Spec(), t.Peers.PartnerOf(g.ID)) == ""
}
