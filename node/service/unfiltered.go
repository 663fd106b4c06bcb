package service

import (
	"fmt"
	"reflect"
	"slices"

	"vmctl/node/events"
	"vmctl/vm"
	"vmctl/vm/network"
)

// warnUnfiltered returns a warning, and logs an event, for each NIC that should get the MAC
// spoofing filter by default but cannot. The list requested holds the NICs as the user gave them,
// without defaults, so that a filter turned off on purpose causes no warning. NICs that the guest
// already had, listed in before, are skipped.
func (c *GuestCommands) warnUnfiltered(guest string, requested, before []vm.NIC) (warnings []string) {
	for i, nic := range requested {
		had := slices.ContainsFunc(before, func(old vm.NIC) bool { return reflect.DeepEqual(old, nic) })
		if had || nic.Bridge+nic.Network == "" || nic.Filter != "" || len(nic.IP) > 0 {
			continue
		}
		if why := c.whyNoFilter(); why != "" {
			text := fmt.Sprintf("nic %d of %s has no MAC filter (filter: off), so the guest can send with any MAC address: %s", i, guest, why)
			c.Journal.Record(events.Warning, "filter-off", guest, text)
			warnings = append(warnings, text)
		}
	}
	return warnings
}

// whyNoFilter returns why new NICs get no MAC filter, or "" if they get one.
func (c *GuestCommands) whyNoFilter() string {
	if err := network.CheckNICFilterSupport(); err != nil {
		return fmt.Sprintf("node %s cannot load the filter (%s); see `vmctl doctor`", c.Node, events.JoinLines(err.Error()))
	}
	if other, paired := c.Members.Peer(); paired {
		if peerInfo, _ := c.RecordSyncer.PeerInfo(other.Name); peerInfo.CheckSupportsSpec(vm.WithNewGuestDefaults(vm.Spec{})) != nil {
			return fmt.Sprintf("node %s is not known to support the filter; it runs an earlier vmctl, or has not answered since this agent started", other.Name)
		}
	}
	return ""
}
