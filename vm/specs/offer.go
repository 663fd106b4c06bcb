package specs

import (
	"fmt"
	"slices"
	"strings"
)

// Offer is what a host has for its guests, apart from QEMU, memory and storage. The zero value means unknown, and suits every guest.
type Offer struct {
	// Links describes the bridges, and the taps that an administrator has created, by name.
	Links map[string]Link `msgpack:"links,omitempty"`
	// These say why the host cannot provide something, and are empty if it can.
	NoKVM       string `msgpack:"no_kvm,omitempty"`
	NoTPM       string `msgpack:"no_tpm,omitempty"`
	NoNICFilter string `msgpack:"no_nic_filter,omitempty"`
	NoNATFilter string `msgpack:"no_nat_filter,omitempty"`
	// LibTPMS is N for libtpms 0.N, or 0 if that is unknown. The format of a TPM's state changes only with N.
	LibTPMS int `msgpack:"libtpms,omitempty"`
	// TimeZone gives the host's offsets from UTC, or is empty if they are unknown. See localtime.Offsets.
	TimeZone string `msgpack:"time_zone,omitempty"`
}

// Link is an interface to which a NIC can be attached.
type Link struct {
	// Path lists the interfaces that a guest's frames cross, in the order in which their MTUs can be raised.
	Path []Interface `msgpack:"path,omitempty"`
	// FilteredPort names an uplink port of a bridge with VLAN filtering. VLANs then lists what the uplink ports carry.
	FilteredPort string      `msgpack:"filtered_port,omitempty"`
	VLANs        []VLANRange `msgpack:"vlans,omitempty"`
	// Addresses are the host's own on this link, in any VLAN.
	Addresses []LinkAddress `msgpack:"subnets,omitempty"`
}

// LinkAddress is an address on a bridge.
type LinkAddress struct {
	Prefix string `msgpack:"prefix"`         // such as 10.0.0.1/24
	VLAN   int    `msgpack:"vlan,omitempty"` // 0 if untagged
}

// Interface is a network interface of a host.
type Interface struct {
	Name string `msgpack:"name"`
	MTU  int    `msgpack:"mtu"`
}

// VLANRange is a range of VLAN IDs, including both ends.
type VLANRange struct {
	First int `msgpack:"first"`
	Last  int `msgpack:"last"`
}

// mtu returns 0 for an unknown link.
func (l Link) mtu() (smallest int) {
	for _, crossed := range l.Path {
		if smallest == 0 || crossed.MTU < smallest {
			smallest = crossed.MTU
		}
	}
	return smallest
}

func (l Link) carries(vlan int) bool {
	return l.FilteredPort == "" || slices.ContainsFunc(l.VLANs, func(r VLANRange) bool { return r.First <= vlan && vlan <= r.Last })
}

// linkOf returns the zero Link for a private network, which vmctl makes alike on all hosts, and for user networking.
func (o Offer) linkOf(nic NIC) Link {
	switch {
	case nic.Type == NICTap:
		return o.Links[nic.Tap]
	case nic.Type == NICBridge && nic.Network == "":
		return o.Links[nic.Bridge]
	}
	return Link{}
}

// NICNeeds is what each NIC of a guest has on the guest's present host, and so may rely on although the spec does not say so.
type NICNeeds [MaxNICs]struct {
	MTU int `msgpack:"mtu,omitempty"`
	// HasVLAN is set if the NIC's VLAN reaches beyond the host.
	HasVLAN bool `msgpack:"has_vlan,omitempty"`
}

// NeedsOf returns what the NICs of a guest have on this host.
func (o Offer) NeedsOf(s Spec) (needs NICNeeds) {
	for i, nic := range s.NICs[:min(len(s.NICs), MaxNICs)] {
		link := o.linkOf(nic)
		needs[i].MTU = link.mtu()
		needs[i].HasVLAN = nic.VLAN != 0 && link.mtu() != 0 && link.carries(nic.VLAN)
	}
	return needs
}

// Shortfall is something that a guest would miss on a host. The zero value means nothing.
type Shortfall struct {
	Text string
	// PreventsStart is not set if the guest may run, although it might lose some of its traffic. That is better than not running.
	PreventsStart bool
}

// ShortfallFor returns the worst thing that a guest would miss on this host, whose name is node.
func (o Offer) ShortfallFor(s Spec, needs NICNeeds, node string) Shortfall {
	switch {
	case s.Accel == AccelKVM && o.NoKVM != "":
		return Shortfall{o.NoKVM, true}
	case s.HasTPM() && o.NoTPM != "":
		return Shortfall{o.NoTPM, true}
	}

	for i := range s.NICs {
		if s.NICNeedsFilter(i) && o.NoNICFilter != "" {
			return Shortfall{fmt.Sprintf("nic %d: its traffic filter cannot be loaded there: %s", i, o.NoNICFilter), true}
		}
		if s.NICNeedsFilter(i) && s.NICs[i].Type == NICUser && o.NoNATFilter != "" {
			return Shortfall{fmt.Sprintf("nic %d: its NAT cannot be kept from the host's services there: %s", i, o.NoNATFilter), true}
		}
	}

	for i, nic := range s.NICs[:min(len(s.NICs), MaxNICs)] {
		link, name := o.linkOf(nic), nic.Bridge+nic.Tap
		if needs[i].HasVLAN && nic.VLAN != 0 && !link.carries(nic.VLAN) {
			return Shortfall{Text: fmt.Sprintf("nic %d: the guest would be unreachable there, because %s filters VLANs, and its uplink lacks VLAN %d: "+
				"on node %s, run `bridge vlan add dev %s vid %[3]d`, and add that to the network configuration", i, name, nic.VLAN, node, link.FilteredPort)}
		}
		if link.mtu() != 0 && link.mtu() < needs[i].MTU {
			return Shortfall{Text: fmt.Sprintf("nic %d: large packets would be lost there, because %s has an MTU of %d instead of %d: %s",
				i, name, link.mtu(), needs[i].MTU, link.raiseAdvice(node, needs[i].MTU))}
		}
	}
	return Shortfall{}
}

// ShortfallAfterMove is ShortfallFor a guest that comes from the host with the offer from.
func (o Offer) ShortfallAfterMove(s Spec, from Offer, node string) Shortfall {
	shortfall := o.ShortfallFor(s, from.NeedsOf(s), node)
	hasOlderLibTPMS := o.LibTPMS != 0 && o.LibTPMS < from.LibTPMS
	hasOtherTimeZone := o.TimeZone != "" && from.TimeZone != "" && o.TimeZone != from.TimeZone

	switch {
	case shortfall.PreventsStart:
		return shortfall
	case s.HasTPM() && hasOlderLibTPMS:
		// Whether it can depends on the state's profile, so a partner with that release is still better than none.
		return Shortfall{Text: fmt.Sprintf("the guest may not start there, because libtpms 0.%d cannot read every TPM state of libtpms 0.%d: "+
			"upgrade libtpms on node %s", o.LibTPMS, from.LibTPMS, node)}
	case shortfall.Text == "" && s.OS == OSWindows && hasOtherTimeZone:
		return Shortfall{Text: fmt.Sprintf("Windows would boot there with a wrong time, because its clock is the host's local time, and node %s "+
			"has %s instead of %s: give both hosts the guest's time zone", node, o.TimeZone, from.TimeZone)}
	}
	return shortfall
}

// raiseAdvice says how to give the link of a node an MTU.
func (l Link) raiseAdvice(node string, mtu int) string {
	var commands []string
	for _, crossed := range l.Path {
		if crossed.MTU < mtu {
			commands = append(commands, fmt.Sprintf("ip link set dev %s mtu %d", crossed.Name, mtu))
		}
	}
	return fmt.Sprintf("on node %s, run `%s` if its switch port allows that MTU, and set the same in the network configuration",
		node, strings.Join(commands, " && "))
}
