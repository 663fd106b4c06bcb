package service

import (
	"slices"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/network"
)

// checkCanDivert fails if a guest has protection ft and vhost-net, and this node or its partner
// could not buffer the guest's output.
func (c *GuestCommands) checkCanDivert(verb string, spec vm.Spec) error {
	if !spec.DivertsOutput() {
		return nil
	}
	const otherwise = "or set --vhost=false while the guest is stopped."
	if err := network.CheckNICFilterSupport(); err != nil {
		return api.Errorf(api.Conflict, "%s %s: node %s cannot buffer the output of a NIC with vhost-net: %v", verb, spec.Name, c.Node, err).
			WithHint("See `vmctl doctor`, " + otherwise)
	}
	if peer, received := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID)); received != 0 && !slices.Contains(peer.SpecFields, vm.FTWithVhost) {
		return api.Errorf(api.Conflict, "%s %s: the other node's version of vmctl cannot buffer the output of a NIC with vhost-net", verb, spec.Name).
			WithHint("Upgrade it first, " + otherwise)
	}
	return nil
}

// CheckVhostRestorable fails if a restore would give vhost-net back to a guest with protection ft, whose output
// could then not be buffered.
func (c *GuestCommands) CheckVhostRestorable(restored, current vm.Spec) error {
	if err := c.checkCanDivert("restore", restored); err != nil && !current.DivertsOutput() {
		return api.AsError(err).WithHint("Nothing was changed. The snapshot was taken with vhost-net: set --protection resume first, " +
			"or restore only the disks with --no-memory.")
	}
	return nil
}
