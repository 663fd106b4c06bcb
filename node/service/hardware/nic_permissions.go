package hardware

import (
	"fmt"
	"reflect"
	"slices"

	"vmctl/node/events"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// WithNICPermissions states the permissions that new NICs omit. They get none, unless an older host could not enforce that.
func (s *Service) WithNICPermissions(requested specs.Spec) specs.Spec {
	withDefaults := specs.NIC.Restricted
	if len(requested.NICs) > 0 && !requested.HasFirewall() && s.whyNICsStayOpen() != "" {
		withDefaults = specs.NIC.Explicit
	}

	requested.NICs = slices.Clone(requested.NICs)
	for i, nic := range requested.NICs {
		requested.NICs[i] = withDefaults(nic)
	}
	return requested
}

// whyNICsStayOpen returns why new NICs get all permissions, or "". With fewer, a guest could not run on every host.
func (s *Service) whyNICsStayOpen() string {
	needed := protocol.NeededBy(specs.Spec{NICs: []specs.NIC{specs.NIC{}.Restricted()}})
	for _, node := range s.Peers.Names() {
		if speaks := s.Peers.Info(node).Protocol; speaks.IsBefore(needed) {
			return fmt.Sprintf("node %s runs vmctl %s", node, speaks.Release())
		}
	}
	return ""
}

// optionsOf returns the values that a NIC states for the options that have a restrictive default.
func optionsOf(n specs.NIC) map[string]any {
	options := map[string]any{}
	for name, value := range map[string]string{"trunk": n.Trunk, "filter": n.Filter} {
		if value != "" {
			options[name] = value
		}
	}
	for name, value := range map[string]*bool{"dhcp-server": n.DHCPServer, "any-address": n.AnyAddress, "host-access": n.HostAccess} {
		if value != nil {
			options[name] = *value
		}
	}
	return options
}

// restrictedExcept returns a stored NIC with the default for each permission that was not typed.
func restrictedExcept(nic specs.NIC, typed []string) specs.NIC {
	stored, kept := nic.Explicit(), nic.WithoutPermissions()
	for _, option := range typed {
		switch option {
		case "trunk":
			kept.Trunk = stored.Trunk
		case "dhcp-server":
			kept.DHCPServer = stored.DHCPServer
		case "any-address":
			kept.AnyAddress = stored.AnyAddress
		case "host-access":
			kept.HostAccess = stored.HostAccess
		}
	}
	return kept.Restricted()
}

// NICRequestsOf returns how the NICs of a guest have come by their options.
func NICRequestsOf(base service.Base, uuid string) records.NICRequests {
	requests, err := records.NewNICRequests(base.DB, nil).Get(uuid)
	if err != nil || requests == nil {
		return records.NICRequests{}
	}
	return *requests
}

func (s *Service) storeNICRequests(uuid string, requests records.NICRequests) {
	if reflect.DeepEqual(requests, NICRequestsOf(s.Base, uuid)) {
		return
	}

	err := records.NewNICRequests(s.DB, s.Peers.TriggerSync).Set(uuid, &requests)
	if err != nil {
		s.Log.Warn("cannot store which options of a guest's NICs are defaults", "error", err)
	}
}

// NoteNICRequests stores what the user has typed for the NICs of a guest that has changed from old to spec. stated is the list
// of NICs in the request, or nil. It returns a warning for each NIC that WithNICPermissions could not restrict.
func (s *Service) NoteNICRequests(old, spec specs.Spec, stated []specs.NIC) (warnings []string) {
	isStated := len(stated) == len(spec.NICs)
	former := vm.NICPredecessorsByNetwork(old.NICs, stated)
	if !isStated {
		stated, former = make([]specs.NIC, len(spec.NICs)), spec.NICSuccessors(old)
	}

	known, requests := NICRequestsOf(s.Base, spec.UUID), records.NICRequests{}
	for i, nic := range spec.NICs {
		var request records.NICRequest
		var before map[string]any
		isNew := former[i] < 0
		if isNew {
			request.IsOpen = isStated && s.whyNICsStayOpen() != ""
		} else {
			request, before = known[old.NICs[former[i]].MAC], optionsOf(old.NICs[former[i]].Explicit())
		}

		// Clients repeat the present values, so only a change counts, or a permission that an open NIC is to keep.
		request.Typed = slices.Clone(request.Typed)
		for option, value := range optionsOf(stated[i]) {
			if value != before[option] || (request.IsOpen && option != "filter") {
				request.Typed = append(request.Typed, option)
			}
		}
		slices.Sort(request.Typed)
		request.Typed = slices.Compact(request.Typed)

		request.IsOpen = request.IsOpen && !reflect.DeepEqual(restrictedExcept(nic, request.Typed), nic.Explicit())
		if request.IsOpen || len(request.Typed) > 0 {
			requests[nic.MAC] = request
		}
		if request.IsOpen && isNew {
			text := fmt.Sprintf("nic %d of %s is not restricted until all hosts are upgraded, because %s", i, spec.Name, s.whyNICsStayOpen())
			s.Journal.Record(events.Warning, "filter-off", spec.Name, text)
			warnings = append(warnings, text)
		}
	}

	s.storeNICRequests(spec.UUID, requests)
	return warnings
}

// WithOpenNICsRestricted gives the defaults to the NICs that have waited for an upgrade. isDue is false if there is nothing to do yet.
func (s *Service) WithOpenNICsRestricted(spec specs.Spec) (_ specs.Spec, isDue bool) {
	requests := NICRequestsOf(s.Base, spec.UUID)
	spec.NICs = slices.Clone(spec.NICs)
	for i, nic := range spec.NICs {
		if requests[nic.MAC].IsOpen && s.whyNICsStayOpen() == "" {
			spec.NICs[i], isDue = restrictedExcept(nic, requests[nic.MAC].Typed), true
		}
	}
	return spec, isDue
}

// LeaveNICsOpen gives up restricting the NICs of a guest.
func (s *Service) LeaveNICsOpen(uuid string) {
	requests := NICRequestsOf(s.Base, uuid)
	for mac, request := range requests {
		requests[mac] = records.NICRequest{Typed: request.Typed}
	}
	s.storeNICRequests(uuid, requests)
}
