package replication

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/wait"
)

// hostCheckInterval is how often the host is checked for a guest's prerequisites. Bridges and their
// ports can change at any time.
const hostCheckInterval = 2 * time.Second

// watchPrerequisites calls RecheckHostPrerequisites periodically until ctx is canceled.
func (s *Secondary) watchPrerequisites(ctx context.Context) {
	for ctx.Err() == nil {
		_, changed := s.guest.Watch()
		s.RecheckHostPrerequisites()
		if now := s.guest.State(); now.IsStoppedAndIdle() && now.MissingHostPrerequisites() == "" {
			awaitChange(ctx, changed, nil)
		}
		wait.Sleep(ctx, hostCheckInterval)
	}
}

// RecheckHostPrerequisites determines what this host is missing to run the guest with its
// current spec. It stores the result in the guest's state and notifies the owner of a change.
func (s *Secondary) RecheckHostPrerequisites() {
	spec, missing := s.guest.Spec(), ""
	if err := s.host.Runner.Platform.CheckPrerequisites(spec); err != nil {
		// Strip the prefix: the text is shown on the other node, where "this host" would mislead.
		missing = events.JoinLines(strings.TrimPrefix(err.Error(), vm.ErrMissingPrerequisite.Error()+": "))
	} else if failure, _ := s.storageFailure.Load().(string); failure != "" {
		missing = failure
	} else if problem := s.Shared.problem(); problem != "" {
		missing = problem
	} else if unmounted := s.unmountedDisk(); unmounted != "" {
		missing = unmounted
	} else if slices.ContainsFunc(spec.NICs, func(n vm.NIC) bool { return n.Type == vm.NICBridge }) {
		if localUplinked, err := network.BridgesWithUplink(); err == nil {
			firewalled, _ := network.BridgesBlockedByFirewall() // an unreadable firewall is not reported as a problem
			missing = findIsolatedNIC(spec, s.host.Peers.Info(s.partner()).UplinkedBridges, localUplinked, firewalled)
		}
	}
	if s.guest.State().MissingHostPrerequisites() == missing {
		return
	}
	s.guest.SetMissingHostPrerequisites(missing)
	s.host.Peers.TriggerSync()
}

// findIsolatedNIC describes the first NIC that would be cut off on this host, or returns "". A NIC
// is cut off if its bridge has an uplink on the owner but none here, or if the local firewall
// blocks the bridge.
func findIsolatedNIC(spec vm.Spec, ownerUplinked, localUplinked, firewalled []string) string {
	for i, nic := range spec.NICs {
		switch {
		case nic.Type != vm.NICBridge:
		case slices.Contains(ownerUplinked, nic.Bridge) && !slices.Contains(localUplinked, nic.Bridge):
			return fmt.Sprintf("nic %d: the guest would be unreachable there, because the bridge %s has no uplink: %s", i, nic.Bridge, network.BridgeUplinkAdvice)
		case slices.Contains(firewalled, nic.Bridge):
			return fmt.Sprintf("nic %d: the guest would be unreachable there, because the firewall of that host drops traffic across the bridge %s: %s", i, nic.Bridge, network.FirewallUnblockAdvice(nic.Bridge))
		}
	}
	return ""
}
