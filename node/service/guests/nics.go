package guests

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
func (e *Editor) AddNIC(ctx context.Context, guestName string, nic vm.NIC, skipAdmission bool) (api.VM, error) {
	return e.Reconfigure(ctx, guestName, skipAdmission, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		if spec.HasHotplug() {
			nic.Removable = nic.Removable || nic.Bridge+nic.Network != ""
		}
		return SpecChange{Spec: vm.EditNICs(spec, -1, e.hardware.WithNewGuestDefaults(vm.Spec{NICs: []vm.NIC{nic}}).NICs...)}, nil
	})
}

// RemoveNIC removes a guest's NIC, identified by its MAC address or its position in the spec.
func (e *Editor) RemoveNIC(ctx context.Context, guestName, macOrIndex string) (api.VM, error) {
	return e.Reconfigure(ctx, guestName, false, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		i, err := strconv.Atoi(macOrIndex)
		if err != nil {
			i = slices.IndexFunc(spec.NICs, func(n vm.NIC) bool { return strings.EqualFold(n.MAC, macOrIndex) })
		}
		if i < 0 || i >= len(spec.NICs) {
			return SpecChange{}, api.Errorf(api.NotFound, "remove NIC %s of %s: it has no such NIC", macOrIndex, guestName).
				WithHint("Give the NIC's MAC address or its index in the spec, starting at 0; see `vmctl vm show %s`.", guestName)
		}
		return SpecChange{Spec: vm.EditNICs(spec, i)}, nil
	})
}
