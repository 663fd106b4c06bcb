package service

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
)

// AddNIC attaches a NIC to a guest.
func (h *Hardware) AddNIC(ctx context.Context, name string, n vm.NIC, force bool) (api.VM, error) {
	return h.Commands.Reconfigure(ctx, name, force, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		if spec.HasHotplug() {
			n.Removable = n.Removable || n.Bridge+n.Network != ""
		}
		return SpecChange{Spec: vm.EditNICs(spec, -1, h.Commands.WithNewGuestDefaults(vm.Spec{NICs: []vm.NIC{n}}).NICs...)}, nil
	})
}

// RemoveNIC removes a guest's NIC, identified by its MAC address or its position in the spec.
func (h *Hardware) RemoveNIC(ctx context.Context, name, which string) (api.VM, error) {
	return h.Commands.Reconfigure(ctx, name, false, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		i, err := strconv.Atoi(which)
		if err != nil {
			i = slices.IndexFunc(spec.NICs, func(n vm.NIC) bool { return strings.EqualFold(n.MAC, which) })
		}
		if i < 0 || i >= len(spec.NICs) {
			return SpecChange{}, api.Errorf(api.NotFound, "remove NIC %s of %s: it has no such NIC", which, name).
				WithHint("Give the NIC's MAC address or its index in the spec, starting at 0; see `vmctl vm show %s`.", name)
		}
		return SpecChange{Spec: vm.EditNICs(spec, i)}, nil
	})
}
