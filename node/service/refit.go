package service

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
)

// SpecChange is a requested change to a guest's spec.
type Refit struct {
	Spec vm.Spec
	// Wrap creates or removes the files of added or removed disks, before or after it calls change
	// to apply the spec. If Wrap is nil, the set of disks must not change.
	Around func(complete vm.Spec, change func() error) (warnings []string, err error)
}

// WithNewGuestDefaults applies the defaults for new guests (see vm.Equip), unless the peer is not
// known to support them.
func (b Beside) Equip(spec vm.Spec) vm.Spec {
	if _, paired := b.Members.Peer(); paired {
		if said, _ := b.Exchange.Said(); said.Understands(vm.Equip(vm.Spec{})) != nil {
			return spec
		}
	}
	return vm.Equip(spec)
}

// AdmitDisks returns an error if new disks do not fit on this host or, if replicated, on the peer.
func (b Beside) AdmitDisks(spec vm.Spec, images vm.Images, force bool) ([]string, error) {
	return b.admitDisks(spec, images, force)
}

// checkHardwareChange returns an error if the guest's hardware cannot be changed in its current
// state.
func (b Beside) mayRefit(ctx context.Context, g *guest.Guest, old, spec vm.Spec) error {
	m, err := g.Risen(ctx) // a starting guest still has the old hardware
	if err != nil || m == nil && len(old.Disks) == len(spec.Disks) {
		return err
	}
	if err := cmp.Or(refuseMoving("change", g), b.Settled(ctx, g, "change")); err != nil || m == nil {
		return cmp.Or(err, changeable(g, "add or remove"))
	}
	why := vm.NeedsRestart(old, spec)
	if g.Protect.Output.Strict() && len(spec.NICs) > len(old.NICs) {
		why = "with --degraded hold it gets a card only while it is stopped"
	}
	if why != "" {
		return api.Errorf(api.Conflict, "change %s: %s", old.Name, why).WithHint("First stop it with `vmctl vm stop %s`.", old.Name)
	}
	if does, err := Of(ctx, m); err != nil || does != vm.StateRunning {
		return cmp.Or(err, error(api.Errorf(api.Conflict, "change %s: it is %s, and would not notice", old.Name, does).WithHint("Continue it, or stop it.")))
	}
	return nil
}
