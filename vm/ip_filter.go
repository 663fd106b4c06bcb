package vm

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"vmctl/vm/cloudinit"
)

// IPFilterWarnings warns about each NIC whose ip= filter blocks the address that cloud-init gives it. NICs whose
// filter and address are those of old are skipped. The filter does not follow by itself, because a running guest
// keeps its former address until it boots.
func (s Spec) IPFilterWarnings(old Spec) (warnings []string) {
	for i, nic := range s.NICs {
		addresses, former := s.staticAddresses(i), old.staticAddresses(i)
		if len(nic.IP) == 0 || i < len(old.NICs) && slices.Equal(nic.IP, old.NICs[i].IP) && slices.Equal(addresses, former) {
			continue
		}
		blocked := slices.DeleteFunc(slices.Clone(addresses), nic.allowsSource)
		if len(addresses) == 0 && len(former) > 0 && !slices.ContainsFunc(nic.IP, isNetwork) {
			blocked = []string{"any other address from DHCP"}
		}
		if len(blocked) > 0 {
			warnings = append(warnings, fmt.Sprintf("nic %d of %s has the filter ip=%s, which blocks %s: the guest will lose its network; change the filter with `vmctl vm set %[2]s --nic`",
				i, s.Name, strings.Join(nic.IP, ",ip="), strings.Join(blocked, " and ")))
		}
	}
	return warnings
}

func (s Spec) staticAddresses(nic int) []string {
	if s.CloudInit == nil || nic >= len(s.CloudInit.IP) {
		return nil
	}
	return (&cloudinit.CloudInit{IP: s.CloudInit.IP[nic : nic+1]}).StaticAddresses()
}

func isNetwork(entry string) bool {
	network, err := netip.ParsePrefix(entry)
	return err == nil && !network.IsSingleIP()
}

func (n NIC) allowsSource(text string) bool {
	address, _ := netip.ParseAddr(text) // the spec is valid
	return slices.ContainsFunc(n.IP, func(entry string) bool {
		if network, err := netip.ParsePrefix(entry); err == nil {
			return network.Contains(address)
		}
		allowed, err := netip.ParseAddr(entry)
		return err == nil && allowed == address
	})
}
