package service

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
)

// Refit is what a guest is to be.
type Refit struct {
	Spec vm.Spec
	// Around makes or puts away the files of disks that come or go, before and after the change; nil:
	// there must be none.
	Around func(complete vm.Spec, change func() error) (warnings []string, err error)
}

// Equip gives a new guest what it gets unasked, as far as the other node knows that.
func (b Beside) Equip(spec vm.Spec) vm.Spec {
	if _, paired := b.Members.Peer(); paired {
		if said, _ := b.Exchange.Said(); said.Understands(vm.Equip(vm.Spec{})) != nil {
			return spec
		}
	}
	return vm.Equip(spec)
}

// AdmitDisks refuses new disks that the hosts have no room for.
func (b Beside) AdmitDisks(spec vm.Spec, images vm.Images, force bool) ([]string, error) {
	return b.admitDisks(spec, images, force)
}

// mayRefit says why the guest cannot get other hardware at present.
func (b Beside) mayRefit(ctx context.Context, g *guest.Guest, old, spec vm.Spec) error {
	m, err := g.Risen(ctx) // one that is being started has the old hardware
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
