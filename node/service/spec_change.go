package service

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
)

// SpecChange is a requested change to a guest's spec.
type SpecChange struct {
	Spec vm.Spec
	// WithDiskFileChanges lets a change add or remove disks. If WithDiskFileChanges is set, it is called with the validated spec
	// and must call change, which applies that spec. It creates or deletes disk files before or
	// after that call. If WithDiskFileChanges is nil, the set of disks must not change.
	WithDiskFileChanges func(complete vm.Spec, change func() error) (warnings []string, err error)
}

// WithNewGuestDefaults applies the defaults for new guests (see vm.WithNewGuestDefaults). In a
// cluster, it does so only if the peer is known to support them.
func (c *GuestCommands) WithNewGuestDefaults(spec vm.Spec) vm.Spec {
	if peer, paired := c.Members.Peer(); paired {
		if peerInfo, _ := c.RecordSyncer.PeerInfo(peer.Name); peerInfo.CheckSupportsSpec(vm.WithNewGuestDefaults(vm.Spec{})) != nil {
			return spec
		}
	}
	return vm.WithNewGuestDefaults(spec)
}

// CheckDiskSpace returns an error if new disks do not fit on this host or, if replicated, on the
// peer.
func (c *GuestCommands) CheckDiskSpace(ctx context.Context, spec vm.Spec, images vm.SourceImages, allowOvercommit bool) ([]string, error) {
	return c.admitDisks(ctx, spec, images, allowOvercommit)
}

// checkHardwareChange returns an error if the guest's hardware cannot be changed in its current
// state.
func (c *GuestCommands) checkHardwareChange(ctx context.Context, g *guest.Guest, old, spec vm.Spec) error {
	m, err := g.WaitForStart(ctx) // a starting guest still has the old hardware
	if err != nil || m == nil && len(old.Disks) == len(spec.Disks) {
		return err
	}
	if err := cmp.Or(refuseIfDisksBusy("change", g), c.CheckGuestNotBusy(ctx, g, "change")); err != nil || m == nil {
		return cmp.Or(err, checkDisksChangeable(g, "add or remove"))
	}
	why := vm.WhyChangeNeedsRestart(old, spec)
	if g.Primary.Output.BlocksWhenUnprotected() && len(spec.NICs) > len(old.NICs) {
		why = "with --degraded hold a NIC can be added only while it is stopped"
	}
	if why != "" {
		return api.Errorf(api.Conflict, "change %s: %s", old.Name, why).WithHint("First stop it with `vmctl vm stop %s`.", old.Name)
	}
	if runState, err := effectiveRunState(ctx, m); err != nil || runState != vm.StateRunning {
		return cmp.Or(err, error(api.Errorf(api.Conflict, "change %s: it is %s, so it cannot respond to a hot-plug request", old.Name, runState).WithHint("Unpause it, or stop it.")))
	}
	return nil
}
