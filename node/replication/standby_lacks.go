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

// lookEvery is how often it is looked whether this host has what a guest needs:
// bridges and ports come and go.
const lookEvery = 2 * time.Second

// watchHost keeps what this host lacks to run the guest, and has the owner hear of it.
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

// LookAtHost finds what this host lacks to run the guest as it is to be.
func (s *StandbySide) LookAtHost() {
	spec, lacks := s.guest.Spec(), ""
	if err := s.host.Runner.Platform.Lacks(spec); err != nil {
		// It is read on the other host, where "this host" is the wrong one.
		lacks = events.OneLine(strings.TrimPrefix(err.Error(), vm.ErrLacks.Error()+": "))
	} else if late := s.lateDisk(); late != "" {
		lacks = late
	} else if slices.ContainsFunc(spec.NICs, func(n vm.NIC) bool { return n.Type == vm.NICBridge }) {
		if here, err := network.Leading(); err == nil {
			walled, _ := network.Walled() // what cannot be read is not known for certain
			lacks = deadEnd(spec, s.host.Leading(), here, walled)
		}
	}
	if s.guest.Now().Lacks == lacks {
		return
	}
	s.guest.Change(func(s *state.State) { s.Lacks = lacks })
	s.host.Soon()
}

// deadEnd names a bridge on which the guest would be cut off here: one that was made and has
// no network card, where its owner's has one, or one that the firewall closes. Empty: there
// is none.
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
