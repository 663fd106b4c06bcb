package qga

import (
	"context"
	"net/netip"
)

// NIC is a network interface as configured inside the guest.
type NIC struct {
	MAC       string
	Addresses []netip.Addr
}

// NICs returns the guest's network interfaces that have IP addresses.
func (c *Client) NICs(ctx context.Context) (nics []NIC, err error) {
	var list []struct {
		MAC       string `json:"hardware-address"`
		Addresses []struct {
			Address string `json:"ip-address"`
		} `json:"ip-addresses"`
	}
	if err := c.execute(ctx, "guest-network-get-interfaces", nil, &list); err != nil {
		return nil, err
	}
	for _, iface := range list {
		nic := NIC{MAC: iface.MAC}
		for _, a := range iface.Addresses {
			if address, err := netip.ParseAddr(a.Address); err == nil {
				nic.Addresses = append(nic.Addresses, address.WithZone(""))
			}
		}
		if len(nic.Addresses) > 0 {
			nics = append(nics, nic)
		}
	}
	return nics, nil
}
