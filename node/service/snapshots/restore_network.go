package snapshots

import (
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// Resumed memory keeps using the addresses that it had, while its NICs stay on their present networks.

// hasFormerAddresses reports whether cloud-init has given a guest addresses that it no longer gives it.
func hasFormerAddresses(then, now *cloudinit.CloudInit) bool {
	if then == nil || now == nil {
		return false
	}

	isGone := func(address string) bool { return !slices.Contains(now.StaticAddresses(), address) }
	hasOtherConfig := then.NetworkConfig != "" && then.NetworkConfig != now.NetworkConfig
	return hasOtherConfig || slices.ContainsFunc(then.StaticAddresses(), isGone)
}

// movedNICs returns the indexes of a snapshot's NICs that are on other networks by now, or may use other addresses.
func movedNICs(then, now specs.Spec) (moved []int) {
	for i, at := range then.NICSuccessors(now) {
		if at < 0 {
			continue
		}

		was, is := then.NICs[i], now.NICs[at]
		isOnSameNetwork := was.Network == is.Network && was.Bridge == is.Bridge && was.Tap == is.Tap && was.VLAN == is.VLAN
		if !isOnSameNetwork || (len(is.IP) > 0 && !slices.Equal(was.IP, is.IP)) {
			moved = append(moved, i)
		}
	}
	return moved
}

// checkResumedAddresses refuses to bring addresses that a guest has given up to a network on which it has never had them.
// vmctl does not know the addresses from a DHCP server, so it can only warn of those.
func checkResumedAddresses(snapshotName string, then, now specs.Spec, force bool) (warnings []string, _ error) {
	moved := movedNICs(then, now)
	if len(moved) > 0 && hasFormerAddresses(then.CloudInit, now.CloudInit) && !force {
		return nil, api.Errorf(api.Unsafe, "restore %s: the memory of snapshot %s would use its former addresses on the present network of nic %d",
			now.Name, snapshotName, moved[0]).WithHint("Restore with --no-memory, which boots the guest instead.")
	}

	for _, i := range moved {
		warning := fmt.Sprintf("nic %d stays on its present network, but the guest resumes with the addresses that it had at the snapshot", i)
		warnings = append(warnings, warning)
	}
	return warnings, nil
}
