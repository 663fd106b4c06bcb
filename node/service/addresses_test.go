package service

import (
	"net/netip"
	"slices"
	"testing"

	"vmctl/vm"
	"vmctl/vm/cloudinit"
	"vmctl/vm/qga"
)

func TestGuestAddresses(t *testing.T) {
	spec := vm.Spec{
		NICs:      []vm.NIC{{Type: vm.NICBridge, MAC: "52:54:00:ff:00:01"}, {Type: vm.NICUser, MAC: "52:54:00:ff:00:02"}},
		CloudInit: &cloudinit.CloudInit{IP: []string{"fd00::5/64,10.0.0.5/24"}},
	}
	if got := guestAddresses(spec, nil); !slices.Equal(got, []string{"10.0.0.5", "fd00::5"}) {
		t.Errorf("the configured addresses are %q", got)
	}
	nic := func(mac string, addresses ...string) (c qga.NIC) {
		c.MAC = mac
		for _, a := range addresses {
			c.Addresses = append(c.Addresses, netip.MustParseAddr(a))
		}
		return c
	}
	reported := []qga.NIC{nic("", "127.0.0.1"), nic("52:54:00:FF:00:01", "fe80::1", "2001:db8::1", "10.0.0.6"), nic("52:54:00:ff:00:02", "10.0.2.15"), nic("02:42:00:00:00:01", "172.17.0.1")}
	if got := guestAddresses(spec, reported); !slices.Equal(got, []string{"10.0.0.6", "2001:db8::1"}) {
		t.Errorf("the addresses reported by the guest agent are %q", got)
	}
}
