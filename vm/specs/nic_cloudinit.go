package specs

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"vmctl/vm/cloudinit"
	"vmctl/vm/parse"
)

func (s Spec) macs() (macs []string) {
	for _, nic := range s.NICs {
		macs = append(macs, nic.MAC)
	}
	return macs
}

// carriersOf returns the indexes of the NICs that may carry an interface.
func (s Spec) carriersOf(link cloudinit.Interface) (indexes []int) {
	for i, nic := range s.NICs {
		if link.NIC == "" || strings.EqualFold(link.NIC, nic.MAC) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// StaticAddress is an address that cloud-init gives the guest.
type StaticAddress struct {
	netip.Prefix
	NIC  int // an index of Spec.NICs, or -1 if the configuration does not tell
	VLAN int // on the NIC's bridge; 0 if untagged or unknown
}

// StaticAddresses returns the addresses from both `ip` and `network_config`.
func (s Spec) StaticAddresses() (list []StaticAddress) {
	for _, link := range s.CloudInit.Interfaces(s.macs()) {
		address := StaticAddress{NIC: -1, VLAN: link.VLAN}
		if carriers := s.carriersOf(link); len(carriers) == 1 {
			address.NIC = carriers[0]
		}
		if address.NIC >= 0 && link.VLAN == 0 {
			address.VLAN = s.NICs[address.NIC].VLAN
		}

		for _, prefix := range link.Addresses {
			address.Prefix = prefix
			list = append(list, address)
		}
	}
	return list
}

// CheckCloudInitPasses refuses a cloud-init configuration that fits no NIC, that the NICs' options would block, or that
// cloud-init would ignore, unless old had that problem too. It is no part of Problems, because such a guest must still be started and restored.
func (s Spec) CheckCloudInitPasses(old Spec) error {
	known := old.blockedInterfaces()
	problems := slices.DeleteFunc(s.blockedInterfaces(), func(problem parse.Problem) bool { return slices.Contains(known, problem) })

	err := s.CloudInit.CheckOneDocument()
	if err != nil && (old.CloudInit == nil || old.CloudInit.UserData != s.CloudInit.UserData) {
		problems.Add("cloud_init user_data: %v", err)
	}
	return problems.Err(s.Name)
}

// blockedInterfaces reports each interface that all its possible NICs block.
func (s Spec) blockedInterfaces() (f Problems) {
	s.checkNetworkConfigFits(&f)
	if s.HasDevice(PCIDevice) && s.CloudInit != nil { // the network configuration may be for that card
		s.CloudInit = &cloudinit.CloudInit{IP: s.CloudInit.IP}
	}

	for _, link := range s.CloudInit.Interfaces(s.macs()) {
		if at := slices.IndexFunc(link.Addresses, isBroadcast); at >= 0 {
			f.AddAt("cloud_init.ip", "cloud_init: %s is the broadcast address of its network, and cannot be the address of a guest", link.Addresses[at])
		}

		carriers := s.carriersOf(link)
		passes := slices.ContainsFunc(carriers, func(i int) bool { return s.NICs[i].whyBlocks(link) == "" })
		if len(carriers) > 0 && !passes {
			f.Add("nic %d would block what cloud-init configures: %s", carriers[0], s.NICs[carriers[0]].whyBlocks(link))
		}
	}
	return f
}

func isBroadcast(address netip.Prefix) bool {
	return address.Addr().Is4() && address.Bits() < 31 && !address.Contains(address.Addr().Next())
}

// whyBlocks returns why the NIC drops the frames of an interface, or "".
func (n NIC) whyBlocks(link cloudinit.Interface) string {
	filtersMAC := n.Filter == FilterMAC || len(n.IP) > 0
	switch {
	case n.Type != NICBridge:
		return ""
	case link.VLAN != 0 && !n.TaggedVLANs().Contains(link.VLAN):
		return fmt.Sprintf("it drops frames with the tag %d; give it trunk=%[1]d", link.VLAN)
	case filtersMAC && link.SourceMAC != "" && !strings.EqualFold(link.SourceMAC, n.MAC):
		return fmt.Sprintf("it drops frames from %.40q; give it that mac, or filter=off", link.SourceMAC)
	}

	allowed, _ := ParseIPFilter(n.IP) // Problems reports the error
	var missing []string
	for _, prefix := range link.Addresses {
		address := prefix.Addr()
		isLinkLocal := address.Is6() && address.IsLinkLocalUnicast()
		isListed := slices.ContainsFunc(allowed, func(network netip.Prefix) bool { return network.Contains(address) })
		if len(allowed) > 0 && !isListed && !isLinkLocal {
			missing = append(missing, address.String())
		}
	}
	if len(missing) == 0 {
		return ""
	}
	return fmt.Sprintf("its ip= filter lacks %s; give it ip=%s first, and remove a former address last",
		strings.Join(missing, " and "), strings.Join(slices.Concat(n.IP, missing), ",ip="))
}
