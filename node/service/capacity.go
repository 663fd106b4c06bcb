package service

import (
	"context"
	"slices"

	"vmctl/ha/scheduler"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// hostCapacity returns a cluster node's capacity for guests. The peer's capacity is known only once
// the peer has advertised it.
func (c *GuestCommands) hostCapacity(node string) admission.Host {
	if node == c.Node {
		return admission.Host{Name: node, Capacity: vm.ResourceRequirements{Memory: c.Host.Memory, TmpfsMemory: c.RAMDirSize(), CPUs: c.Host.CPUs}, CapacityKnown: c.Host.Memory > 0}
	}
	peerInfo, _ := c.RecordSyncer.PeerInfo(node)
	return admission.Host{Name: node, Capacity: vm.ResourceRequirements{Memory: vm.Size(peerInfo.Memory), TmpfsMemory: vm.Size(peerInfo.TmpfsBytes), CPUs: peerInfo.CPUs}, CapacityKnown: peerInfo.Memory > 0}
}

// RAMDirSize returns the size of the tmpfs that holds guest memory, or 0 if it is unknown.
func (c *GuestCommands) RAMDirSize() vm.Size {
	size, err := disk.TmpfsSize(c.RAMDir)
	if err != nil {
		return 0
	}
	return vm.Size(size)
}

// AdmissionInput returns the cluster's hosts and all guests, including those being provisioned, as
// input for admission checks.
func (c *GuestCommands) AdmissionInput() admission.Cluster {
	record, _ := c.Members.MembershipAndTLSIdentity()
	guests := c.Guests.List()
	p := admission.Cluster{Self: c.Node, Guests: make([]admission.Guest, 0, len(guests))}
	for _, m := range record.Members {
		p.Hosts = append(p.Hosts, c.hostCapacity(m.Name))
	}
	if len(p.Hosts) == 0 { // not in a cluster
		p.Hosts = append(p.Hosts, c.hostCapacity(c.Node))
	}
	for _, g := range guests {
		p.Guests = append(p.Guests, c.admissionGuest(g))
	}
	if record.Roster.IsActive() {
		p.PartnerOf = c.SeatPartner
	}
	for _, spec := range c.Provisioning.Specs() {
		p.Guests = append(p.Guests, admission.Guest{Spec: spec, Owner: c.Node})
	}
	return p
}

func (c *GuestCommands) admissionGuest(g *guest.Guest) admission.Guest {
	now := g.State()
	out := admission.Guest{Spec: now.Record().Spec, Owner: string(now.Owner()), Partner: c.standbyOf(now), ShouldRun: now.ShouldRun() || now.IsRunning()}
	if !c.Members.IsGrown() {
		out.Partner = ""
	}
	return out
}

// standbyOf returns the node of a guest's pair that does not own it, as far as this node knows.
func (c *GuestCommands) standbyOf(now state.State) string {
	switch p := now.Record().Placement; {
	case now.IsOwner():
		return now.Partner()
	case !now.IsUnseated():
		return c.Node
	case p != nil:
		return p.Partner
	}
	return now.OwnerName() // no node has to leave room for the guest
}

// admitHere returns an error if this host lacks the memory to run the guest.
func (c *GuestCommands) admitHere(verb string, spec vm.Spec, force bool) (warnings []string, err error) {
	admitted, err := c.AdmissionInput().CheckLocalMemory(verb, spec, force)
	c.recordForced(spec.Name, admitted)
	return admitted.Warnings, err
}

// admitForFailover returns an error if, with this guest, one node could no longer run all protected
// guests alone. A node without a peer checks only its own memory.
func (c *GuestCommands) admitForFailover(verb string, spec vm.Spec, force bool) (warnings []string, err error) {
	if !c.Members.HasPeers() {
		return c.admitHere(verb, spec, force)
	}
	pair := c.AdmissionInput()
	if text := pair.CheckpointMemoryWarning(spec, c.Memory, vm.Size(c.CheckpointRAMBudget.ReservedBytes())); text != "" {
		warnings = append(warnings, text)
	}
	admitted, err := pair.CheckFailoverCapacity(verb, spec, force)
	c.recordForced(spec.Name, admitted)
	return append(warnings, admitted.Warnings...), err
}

// admitDisks returns an error if a new guest's disks do not fit on this host or, for a protected
// guest, on the peer.
func (c *GuestCommands) admitDisks(ctx context.Context, spec vm.Spec, images vm.SourceImages, force bool) (warnings []string, err error) {
	needs, err := c.localDemands(ctx, spec, images)
	if err != nil {
		return nil, err
	}
	paired := c.Members.HasPeers()
	if peerInfo, received := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID)); paired && spec.Protection.Level != vm.ProtectNone && received != 0 && peerInfo.GrowsReplicas { // older agents may not advertise free space
		var replicas []admission.DiskSpaceDemand
		if replicas, warnings, err = c.replicaDemands(spec, images); err != nil {
			return nil, err
		}
		needs = append(needs, replicas...)
	}
	admitted, err := admission.CheckNewDisks(spec.Name, needs, force)
	c.recordForced(spec.Name, admitted)
	return append(warnings, admitted.Warnings...), err
}

// recordForced logs an event for each admission check that passed only because of --force.
func (c *GuestCommands) recordForced(guest string, admitted admission.CheckWarnings) {
	for _, text := range admitted.Forced {
		c.Journal.Record(events.Warning, "overcommitted", guest, text+"; the user gave --force")
	}
}

func isMember(record cluster.MembershipRecord, node string) bool {
	return slices.ContainsFunc(record.Members, func(m cluster.Member) bool { return m.Name == node })
}

// checkClusterConstraints validates the parts of a spec that depend on the cluster: peer support,
// start order and home node. before is the spec being replaced, or nil.
func (c *GuestCommands) checkClusterConstraints(verb string, spec vm.Spec, before *vm.Spec) error {
	if before == nil || !before.DivertsOutput() {
		if err := c.checkCanDivert(verb, spec); err != nil {
			return err
		}
	}
	if err := c.checkPeerSupports(verb, spec); err != nil {
		return err
	}
	if mismatch := c.sharedDiskMismatch(spec); mismatch != "" && spec.Protection.Level != vm.ProtectNone {
		return api.Errorf(api.Conflict, "%s %s: %s", verb, spec.Name, mismatch).WithHint("Map the same storage on both hosts with `vmctl pool add --shared`.")
	}
	after := spec.Recovery.After
	if before == nil || !slices.Equal(before.Recovery.After, after) {
		known := map[string][]string{}
		for _, g := range c.Guests.List() {
			s := g.Spec()
			known[s.Name] = s.Recovery.After
		}
		if problem := scheduler.StartOrderProblem(spec.Name, after, known); problem != "" {
			return api.Errorf(api.Usage, "%s %s: %s", verb, spec.Name, problem)
		}
	}
	if node := spec.Protection.ReplicaOn; node != "" && (before == nil || before.Protection.ReplicaOn != node) {
		if !slices.Contains(c.Members.Peers(), node) {
			return api.Errorf(api.Usage, "%s %s: its replica cannot be on %.70q, which is not another node of this cluster", verb, spec.Name, node)
		}
	}
	home := spec.Recovery.Home
	if home == c.Node || before != nil && before.Recovery.Home == home {
		return nil
	}
	if record, _ := c.Members.MembershipAndTLSIdentity(); !isMember(record, home) {
		return api.Errorf(api.Usage, "%s %s: the recovery home %q is not a node of this cluster", verb, spec.Name, home)
	}
	return nil
}

// checkPeerSupports fails if a protected guest uses a setting that the peer's release lacks.
func (c *GuestCommands) checkPeerSupports(verb string, spec vm.Spec) error {
	if peerInfo, received := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID)); received != 0 && !peerInfo.BuffersOutput && spec.Protection.Level == vm.ProtectFT {
		return api.Errorf(api.Conflict, "%s %s: the other node's version of vmctl does not know protection ft", verb, spec.Name).
			WithHint("Upgrade it first, or use protection resume.")
	}
	if peerInfo, received := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID)); received != 0 && spec.Protection.Level != vm.ProtectNone {
		if err := peerInfo.CheckSupportsSpec(spec); err != nil {
			return api.Errorf(api.Conflict, "%s %s: %v", verb, spec.Name, err).WithHint("Until then the guest can run without protection.")
		}
	}
	return nil
}
