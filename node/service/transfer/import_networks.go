package transfer

import (
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// checkNetworkMap refuses an entry of --map that would have no effect. Its NIC would end up on another network.
func (c *importJob) checkNetworkMap() error {
	var networks []string
	for _, n := range c.guest.NICs {
		networks = append(networks, n.Network)
	}

	for _, theirs := range slices.Sorted(maps.Keys(c.options.Networks)) {
		if !slices.Contains(networks, theirs) {
			return api.Errorf(api.Usage, "import %s: the guest has no NIC on the network %.80q", c.options.Path, theirs).
				WithHint("Its networks are %.80q.", networks)
		}
		if c.options.Networks[theirs] == "" {
			return api.Errorf(api.Usage, "import %s: the network %.80q is mapped to nothing", c.options.Path, theirs).
				WithHint("Name a bridge, or user for NAT.")
		}
	}
	return nil
}

// noteNetworks adds notes on networks that become one or are lost, and on filters that the source did not have.
func (c *importJob) noteNetworks() {
	nics := c.work.Foreign.NICs
	for i, nic := range nics {
		here := nic.Bridge + nic.Private
		if here == "" {
			if nic.Network != "" && c.options.Networks[nic.Network] == "" {
				c.note("NIC %d was on the network %.80q, and is behind NAT here; choose a bridge with --map", i+1, nic.Network)
			}
			continue
		}

		first := slices.IndexFunc(nics, func(other api.ForeignNIC) bool {
			return other.Bridge == nic.Bridge && other.Private == nic.Private && other.VLAN == nic.VLAN
		})
		if nics[first].Network != nic.Network {
			c.note("the separate networks %.80q and %.80q both become %s; keep them apart with --map", nics[first].Network, nic.Network, here)
		}

		withDefaults := vm.WithNewGuestDefaults(specs.Spec{NICs: []specs.NIC{{Bridge: nic.Bridge, Network: nic.Private}}})
		if withDefaults.NICs[0].Filter != "" {
			c.note("its NICs get a MAC filter, which stops CARP, VRRP with a virtual MAC, and bridging in the guest; for those, set filter=off on the NIC")
		}
	}
}
