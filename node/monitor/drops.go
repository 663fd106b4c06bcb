package monitor

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service/hardware"
	"vmctl/node/task"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

const dropCheckInterval = 2 * time.Second

// watchDrops records the first frame that each default of a NIC drops, until ctx is done.
func (m *Monitor) watchDrops(ctx context.Context) {
	reported := map[string]reportedDrops{}
	task.Every(ctx, dropCheckInterval, func() {
		present := map[string]reportedDrops{}
		for _, g := range m.Guests.List() {
			known, now := reported[g.ID], g.State()
			present[g.ID] = known
			if !now.IsRunning() {
				continue
			}

			isReportedAlready := known == nil && now.Machine().StartedByPreviousAgent // the counters outlive an agent
			if known == nil {
				present[g.ID] = reportedDrops{}
			}
			requests := func() records.NICRequests { return hardware.NICRequestsOf(m.Base, g.ID) }
			for _, text := range present[g.ID].add(g.Spec(), now.Machine().NICDrops(), requests) {
				if !isReportedAlready {
					m.Journal.Record(events.Warning, "frames-dropped", g.Name(), g.Name()+" "+text)
				}
			}
		}
		reported = present
	})
}

type nicAndCause struct {
	mac   string
	cause network.DropCause
}

// reportedDrops is the set of a guest's drops that need no further event.
type reportedDrops map[nicAndCause]bool

// add returns a text for each default that has dropped its first frame. drops are by NIC.
func (reported reportedDrops) add(spec specs.Spec, drops []network.Drops, requests func() records.NICRequests) (texts []string) {
	for i, nic := range spec.NICs[:min(len(spec.NICs), len(drops))] {
		for _, cause := range network.DropCauses {
			key := nicAndCause{nic.MAC, cause}
			deed, option := defaultBehind(nic, cause)
			if drops[i][cause] == 0 || reported[key] || option == "" {
				continue
			}

			reported[key] = true
			name, _, _ := strings.Cut(option, "=")
			if slices.Contains(requests()[nic.MAC].Typed, name) {
				continue
			}

			advice := fmt.Sprintf("run `vmctl vm nic set %s %d %s`", spec.Name, i, option)
			if cause == network.DropHost && slices.ContainsFunc(spec.NICs[i+1:], isNAT) { // one of them cannot have it alone
				advice = "give each of its NICs behind NAT " + option + ", in one `vmctl vm set`"
			}
			texts = append(texts, fmt.Sprintf("has tried to %s, which NIC %d blocks; to allow that, %s", deed, i, advice))
		}
	}
	return texts
}

func isNAT(nic specs.NIC) bool { return nic.Type == specs.NICUser }

// defaultBehind returns what the guest did to cause a drop, and the option that allows it. Both are empty unless a default forbids it.
func defaultBehind(nic specs.NIC, cause network.DropCause) (deed, option string) {
	switch {
	case cause == network.DropVLAN && nic.TaggedVLANs() == nil:
		return "send a frame with a VLAN tag", "trunk=all"
	case cause == network.DropMAC && nic.Filter == specs.FilterMAC && len(nic.IP) == 0:
		return "send from another MAC address", "filter=off"
	case cause == network.DropClaim && !nic.MayClaimAnyAddress():
		return "claim the address of a host, the witness, a service or another guest", "any-address=on"
	case cause == network.DropDHCPServer && !nic.MayServeDHCP():
		return "hand out an address or a route", "dhcp-server=on"
	case cause == network.DropHost && !nic.MayReachHost():
		return "reach a service of its host", "host-access=on"
	}
	return "", ""
}
