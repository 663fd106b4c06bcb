package qga

import (
	"context"
	"net/netip"
)

// NIC is a network interface as configured inside the guest.
type Card struct {
	MAC       string
	Addresses []netip.Addr
}

// NICs returns the guest's network interfaces that have IP addresses.
func (c *Client) Cards(ctx context.Context) (cards []Card, err error) {
	var list []struct {
		MAC       string `json:"hardware-address"`
		Addresses []struct {
			Address string `json:"ip-address"`
		} `json:"ip-addresses"`
	}
	if err := c.execute(ctx, "guest-network-get-interfaces", nil, &list); err != nil {
		return nil, err
	}
	for _, card := range list {
		found := Card{MAC: card.MAC}
		for _, a := range card.Addresses {
			if address, err := netip.ParseAddr(a.Address); err == nil {
				found.Addresses = append(found.Addresses, address.WithZone(""))
			}
		}
		if len(found.Addresses) > 0 {
			cards = append(cards, found)
		}
	}
	return cards, nil
}
