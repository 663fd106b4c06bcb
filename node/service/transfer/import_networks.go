package transfer

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/vm/convert"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// checkNetworkMap refuses an entry of --map that would have no effect. Its NIC would end up on another network.
func (c *importJob) checkNetworkMap() error {
	var names, segments []string
	for _, n := range c.guest.NICs {
		names, segments = append(names, n.Names()...), append(segments, n.Segment())
	}

	for _, theirs := range slices.Sorted(maps.Keys(c.networkMap())) {
		if !slices.Contains(names, theirs) {
			return api.Errorf(api.Usage, "import %s: the guest has no NIC on the network %.80q", c.options.Path, theirs).
				WithHint("Its networks are %.80q.", segments)
		}
		if ours := c.networkMap()[theirs]; ours.Type+ours.Bridge+ours.Network+ours.Tap == "" {
			return api.Errorf(api.Usage, "import %s: the network %.80q is mapped to nothing", c.options.Path, theirs).
				WithHint("Name a bridge, network=NAME for a guest-only network, or user for NAT.")
		}
	}
	return nil
}

// networkMap returns the NIC that the user has asked for on each network of the source.
func (c *importJob) networkMap() map[string]specs.NIC {
	all := map[string]specs.NIC{}
	for theirs, ours := range c.options.Networks {
		all[theirs] = specs.NIC{Bridge: ours}
		if ours == specs.NICUser {
			all[theirs] = specs.NIC{Type: specs.NICUser}
		}
	}
	maps.Copy(all, c.options.NICs)
	return all
}

// planNICs chooses each NIC's network, VLANs, permissions and MAC address, and the rules of the firewall.
func (c *importJob) planNICs() {
	for i, source := range c.guest.NICs {
		nic := c.attachment(i, source)
		nic.Type = nic.Kind()
		nic.MAC = cmp.Or(nic.MAC, c.usableMAC(i, source.MAC))
		if source.Model == specs.ModelVirtio || source.Model == specs.ModelE1000E {
			nic.Model = cmp.Or(nic.Model, source.Model)
		}

		isDescribed := source != convert.NIC{IsNAT: true} // a bare disk gets a new NIC
		if nic.Type == specs.NICBridge && isDescribed {   // no format says whether the guest relies on these
			nic.DHCPServer, nic.AnyAddress = cmp.Or(nic.DHCPServer, new(true)), cmp.Or(nic.AnyAddress, new(true))
			if !source.HasFirewall || len(c.guest.AllowIn)+len(c.guest.AllowOut) == 0 { // an active firewall of Proxmox VE has a MAC filter
				nic.Filter = cmp.Or(nic.Filter, specs.FilterOff)
			}
		}
		if nic.Type != specs.NICBridge {
			c.exemptFromFirewall(i)
		}

		c.nics = append(c.nics, nic)
		c.work.Foreign.NICs = append(c.work.Foreign.NICs, api.ForeignNIC{
			Network: source.Network, PortGroup: source.PortGroup,
			MAC: nic.MAC, Bridge: nic.Bridge, Private: nic.Network, Tap: nic.Tap, VLAN: nic.VLAN, Trunk: nic.Trunk,
		})
	}
	c.work.Foreign.AllowIn, c.work.Foreign.AllowOut = c.guest.AllowIn, c.guest.AllowOut
}

// attachment returns the network and the VLANs of the i-th NIC.
func (c *importJob) attachment(i int, source convert.NIC) specs.NIC {
	for _, name := range source.Names() {
		nic, isMapped := c.networkMap()[name]
		if !isMapped {
			continue
		}
		if name == source.Segment() { // the entry is for this very VLAN, and says what it becomes
			source.VLAN = 0
		}
		return c.withVLANs(i, nic, source)
	}

	var nic specs.NIC
	switch private := network.PrivateNetworkOf(source.Network); {
	case private != "":
		nic.Network = guestOnlyNetwork(private)
	case source.IsUnplugged():
		nic.Network = guestOnlyNetwork(fmt.Sprint(source.Network, " ", c.work.VM, " ", i))
	case source.Isolated:
		nic.Network = guestOnlyNetwork(source.Network)
	case c.options.Bridge != "":
		nic.Bridge = c.options.Bridge
	case source.IsNAT:
	case source.PortGroup == "" && isBridge(source.Network):
		nic.Bridge = source.Network
	default:
		nic.Network = guestOnlyNetwork(source.Switch())
		c.note("the network %.80q has no bridge here, so its NICs reach only other guests; choose one with --map %.80q", source.Switch(), source.Switch()+"=BRIDGE")
	}
	return c.withVLANs(i, nic, source)
}

// withVLANs gives nic the VLANs of the source, unless it names its own.
func (c *importJob) withVLANs(i int, nic specs.NIC, source convert.NIC) specs.NIC {
	if nic.Kind() != specs.NICBridge {
		if source.VLAN != 0 {
			c.note("NIC %d was in VLAN %d, which needs a bridge", i+1, source.VLAN)
		}
		return nic
	}

	if nic.VLAN == 0 || source.Trunk != specs.TrunkAll {
		nic.Trunk = cmp.Or(nic.Trunk, source.Trunk)
	}
	nic.VLAN = cmp.Or(nic.VLAN, source.VLAN)
	return nic
}

// guestOnlyNetwork returns a name that differs for each network of the source, and is the same in each import.
func guestOnlyNetwork(theirs string) string {
	name := network.SanitizePrivateNetworkName(convert.SanitizeGuestName(theirs))
	if name == theirs {
		return name
	}

	sum := sha256.Sum256([]byte(theirs))
	return fmt.Sprintf("%s-%x", strings.TrimRight(name[:min(len(name), 4)], "-"), sum[:3])
}

// usableMAC returns the source's MAC address, or "" if the NIC needs a new one.
func (c *importJob) usableMAC(i int, text string) string {
	mac, err := net.ParseMAC(text)
	if err != nil || mac[0]&1 != 0 {
		return ""
	}

	for _, g := range c.Guests.List() {
		if slices.ContainsFunc(g.Spec().NICs, func(n specs.NIC) bool { return strings.EqualFold(n.MAC, text) }) {
			c.note("NIC %d gets a new MAC address, because %s uses %s", i+1, g.Name(), text)
			return ""
		}
	}
	return text
}

// exemptFromFirewall lets everything pass on a NIC for which rules cannot be enforced.
func (c *importJob) exemptFromFirewall(i int) {
	exemption := specs.Rule{Protocol: specs.AnyProtocol, NIC: i}.String()
	isChanged := false
	for _, rules := range []*[]string{&c.guest.AllowIn, &c.guest.AllowOut} {
		if len(*rules) > 0 && !slices.Contains(*rules, exemption) {
			*rules = append(slices.DeleteFunc(*rules, func(rule string) bool { return rule == specs.RuleNone }), exemption)
			isChanged = true
		}
	}
	if isChanged {
		c.work.Foreign.Left = append(c.work.Foreign.Left, fmt.Sprintf("the firewall of NIC %d, which needs a bridge", i+1))
	}
}

// isBridge reports whether this host has a bridge with the given name.
func isBridge(name string) bool {
	if name == "" || name != filepath.Base(name) {
		return false
	}
	info, err := os.Stat(filepath.Join("/sys/class/net", name, "bridge"))
	return err == nil && info.IsDir()
}

// noteNetworks adds notes on networks that the user has joined.
func (c *importJob) noteNetworks() {
	for i, nic := range c.nics {
		if nic.Type != specs.NICBridge {
			continue
		}

		first := slices.IndexFunc(c.nics, func(other specs.NIC) bool {
			return other.Bridge == nic.Bridge && other.Network == nic.Network && other.VLAN == nic.VLAN
		})
		if one, other := c.guest.NICs[first].Segment(), c.guest.NICs[i].Segment(); one != other {
			c.note("the separate networks %.80q and %.80q both become %s; keep them apart with --map", one, other, nic.Bridge+nic.Network)
		}
	}
}
