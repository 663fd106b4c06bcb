package service

import (
	"cmp"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/vm"
)

// whyNodeRefusesGuests returns why this node neither creates nor starts guests now, with the remedy, or "".
func (c *GuestCommands) whyNodeRefusesGuests(name string) string {
	err := c.CheckNodeAcceptsGuests("start", name)
	if err == nil {
		return ""
	}
	refusal := api.AsError(err)
	return strings.TrimSpace(strings.TrimPrefix(refusal.Message, "start "+name+": ") + ". " + refusal.Hint)
}

// startBlocker returns why this node would not start a guest, or "". It leaves devices to MissingDevices, and
// ignores forwarded ports, which the running guest holds itself.
func (c *GuestCommands) startBlocker(spec vm.Spec) string {
	spec.Devices, spec.NICs = nil, slices.Clone(spec.NICs)
	for i := range spec.NICs {
		spec.NICs[i].Forward = nil
	}
	return cmp.Or(c.whyNodeRefusesGuests(spec.Name), c.missingPrerequisites(spec))
}

// MissingDevices describes the required devices of a guest that this host lacks, or returns "".
func (c *GuestCommands) MissingDevices(spec vm.Spec) string {
	return c.missingPrerequisites(vm.Spec{UUID: spec.UUID, Devices: spec.Devices})
}

func (c *GuestCommands) missingPrerequisites(spec vm.Spec) string {
	if c.CheckHostPrerequisites != nil {
		if err := c.CheckHostPrerequisites(spec); err != nil {
			return "node " + c.Node + ": " + events.JoinLines(err.Error())
		}
	}
	return ""
}
