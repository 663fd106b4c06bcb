package specs

import (
	"slices"
	"strings"
)

// HasCPUChosenFor reports whether the guest's CPU model is what a request has yielded on some set of hosts.
func (s Spec) HasCPUChosenFor(requested string) bool {
	if IsAutoCPUModel(requested) {
		_, flags, _ := strings.Cut(requested, ",")
		return slices.ContainsFunc(cpuLevels[:maxAutoLevel+1], func(l cpuLevel) bool { return s.HasCPUChosenFor(l.name + "," + flags) })
	}

	least := clusterCPUs{}.ExpandModel(requested)
	optional := []string{ignoreHostPhysBits, noSVM}
	if least != requested {
		optional = append(optional, "vendor="+vendorIntel, tscDeadline)
		for _, feature := range slices.Concat(cryptoFeatures, mitigationFeatures, allSpeedFlags()) {
			optional = append(optional, "+"+feature)
		}
	}
	if s.OS == OSWindows && !HasHyperVFlags(requested) && strings.Contains(s.CPU, hyperVClock) {
		optional = slices.Concat(optional, strings.Split(hyperVClock+hyperVTimers, ","), probedEnlightenments)
	}

	wanted := strings.Split(least, ",")
	stored := slices.DeleteFunc(strings.Split(s.CPU, ","), func(flag string) bool {
		dependsOnHosts := slices.Contains(optional, flag) || propertyOf(flag) == "phys-bits"
		return dependsOnHosts && !slices.Contains(wanted, flag)
	})

	slices.Sort(wanted)
	slices.Sort(stored)
	return slices.Equal(wanted, stored)
}
