package specs

import "fmt"

// BootMTUs holds the MTU that each NIC had when its guest was started. The guest may rely on that, wherever it runs later.
type BootMTUs map[string]int

// mtuKey does not depend on a NIC's index, which changes when another NIC is removed.
func mtuKey(nic NIC) string { return nic.MAC + " " + nic.Bridge + nic.Tap }

// On returns the MTUs for a boot on a host. A NIC keeps the one that it has.
func (b BootMTUs) On(host Offer, s Spec) BootMTUs {
	mtus := BootMTUs{}
	for _, nic := range s.NICs {
		mtu := b[mtuKey(nic)]
		if mtu == 0 {
			mtu = host.linkOf(nic).mtu()
		}
		if mtu != 0 {
			mtus[mtuKey(nic)] = mtu
		}
	}
	return mtus
}

// LossOn describes a NIC that has a smaller MTU on a host, whose name is node, or returns "".
func (b BootMTUs) LossOn(host Offer, s Spec, node string) string {
	for i, nic := range s.NICs {
		link, needed := host.linkOf(nic), b[mtuKey(nic)]
		if link.mtu() != 0 && link.mtu() < needed {
			return fmt.Sprintf("nic %d: large packets are lost there, because %s has an MTU of %d, and the guest was started with %d: %s. "+
				"If the guest does not need that MTU, stop and start it", i, nic.Bridge+nic.Tap, link.mtu(), needed, link.raiseAdvice(node, needed))
		}
	}
	return ""
}
