package doctor

import (
	"fmt"

	"vmctl/vm"
	"vmctl/vm/host"
)

// checkCPULevel reports the x86-64 level that this host can give a new guest, and whether vhost-net
// is available.
func checkCPULevel() Finding {
	host, _ := vm.ProbeHost(vm.AccelTCG) // checkQEMU reports any error
	qemu, _ := host.Capabilities.ProbeIfChanged()
	return cpuLevelFinding(qemu)
}

func cpuLevelFinding(qemu host.QEMUCapabilities) Finding {
	const subject = "guest CPU"
	switch {
	case !qemu.KVM.FeaturesKnown() && !qemu.TCG.FeaturesKnown():
		return Finding{GradeWarning, subject, "QEMU does not report its CPU features", "new guests get x86-64-v2, on which RHEL 10 does not boot"}
	case !qemu.KVM.FeaturesKnown():
		return Finding{GradeOK, subject, "up to " + qemu.TCG.HighestPSABILevel() + ", emulated", ""}
	case !qemu.Vhost:
		found := fmt.Sprintf("up to %s (%s), but %s cannot be opened", qemu.KVM.HighestPSABILevel(), qemu.KVM.Vendor, host.VhostDevice)
		return Finding{GradeWarning, subject, found, "guests' NICs are slower without vhost-net; run `modprobe vhost_net`"}
	}
	return Finding{GradeOK, subject, fmt.Sprintf("up to %s (%s), with vhost-net", qemu.KVM.HighestPSABILevel(), qemu.KVM.Vendor), ""}
}
