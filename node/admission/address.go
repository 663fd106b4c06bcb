package admission

import (
	"fmt"
	"strings"

	"vmctl/node/api"
	"vmctl/vm"
)

// CheckMACs rejects a NIC whose MAC address another guest uses on the same bridge, because neither
// guest would be reliably reachable. Networks with different names may still be connected, so a
// duplicate there gives a warning. before is the spec being replaced, or nil; NICs that it already
// has are not reported again.
func (p Pair) Addresses(word string, spec vm.Spec, before *vm.Spec, force bool) (a Admitted, err error) {
	for i, card := range spec.NICs {
		if card.Type == vm.NICUser || before != nil && has(*before, card) { // user-mode networks are private to the guest
			continue
		}
		for _, g := range p.Guests {
			if g.Spec.UUID == spec.UUID {
				continue
			}
			for _, other := range g.Spec.NICs {
				if other.Type == vm.NICUser || !strings.EqualFold(other.MAC, card.MAC) {
					continue
				}
				text := fmt.Sprintf("nic %d has the MAC address %s, which guest %s on node %s has too", i, card.MAC, g.Spec.Name, g.Owner)
				switch {
				case card.Type != vm.NICBridge || card.Bridge != other.Bridge:
					a.warn(text + ". If both are on one network, neither can be reached reliably")
				case !force:
					return a, api.Errorf(api.Unsafe, "%s %s: %s, on the same bridge %s", word, spec.Name, text, card.Bridge).
						WithHint("Leave out the `mac` of the card, and it gets one of its own. With --force the command works, but while both guests run, neither can be reached reliably.")
				default:
					a.force(text + ", on the same bridge " + card.Bridge)
				}
			}
		}
	}
	return a, nil
}

// hasNIC reports whether spec has a NIC with the same MAC address on the same network.
func has(spec vm.Spec, card vm.NIC) bool {
	for _, c := range spec.NICs {
		if strings.EqualFold(c.MAC, card.MAC) && c.Type == card.Type && c.Bridge == card.Bridge && c.Tap == card.Tap {
			return true
		}
	}
	return false
}
