package replication

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/network"
)

// hostCheckInterval is how often the host is checked for a guest's prerequisites. Bridges and their
// ports can change at any time.
const lookEvery = 2 * time.Second

// watchPrerequisites calls CheckPrerequisites periodically until ctx is canceled.
func (s *StandbySide) watchHost(ctx context.Context) {
	for ctx.Err() == nil {
		_, changed := s.guest.Watch()
		s.LookAtHost()
		if now := s.guest.Now(); now.Dormant() && now.Lacks == "" {
			awaitChange(ctx, changed, nil)
		}
		task.Pause(ctx, lookEvery)
	}
}

// CheckPrerequisites determines what this host is missing to run the guest with its current spec.
// It stores the result in the guest's state and notifies the owner of a change.
func (s *StandbySide) LookAtHost() {
	spec, lacks := s.guest.Spec(), ""
	if err := s.host.Runner.Platform.Lacks(spec); err != nil {
		// Strip the prefix: the text is shown on the other node, where "this host" would mislead.
		lacks = events.OneLine(strings.TrimPrefix(err.Error(), vm.ErrLacks.Error()+": "))
	} else if late := s.lateDisk(); late != "" {
		lacks = late
	} else if slices.ContainsFunc(spec.NICs, func(n vm.NIC) bool { return n.Type == vm.NICBridge }) {
		if here, err := network.Leading(); err == nil {
			walled, _ := network.Walled() // an unreadable firewall is not reported as a problem
			lacks = deadEnd(spec, s.host.Leading(), here, walled)
		}
	}
	if s.guest.Now().Lacks == lacks {
		return
	}
	s.guest.Change(func(s *state.State) { s.Lacks = lacks })
	s.host.Soon()
}

// findIsolatedNIC describes the first NIC that would be cut off on this host, or returns "". A NIC
// is cut off if its bridge has an uplink on the owner but none here, or if the local firewall
// blocks the bridge.
func deadEnd(spec vm.Spec, there, here, walled []string) string {
	for i, nic := range spec.NICs {
		switch {
		case nic.Type != vm.NICBridge:
		case slices.Contains(there, nic.Bridge) && !slices.Contains(here, nic.Bridge):
			return fmt.Sprintf("nic %d: nobody would reach it there, because the bridge %s has no network card: %s", i, nic.Bridge, network.BridgeAdvice)
		case slices.Contains(walled, nic.Bridge):
			return fmt.Sprintf("nic %d: nobody would reach it there, because the firewall of that host drops what crosses the bridge %s: %s", i, nic.Bridge, network.FirewallAdvice(nic.Bridge))
		}
	}
	return ""
}
