package uplinks

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/service"
	"vmctl/node/service/storage"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/network"
)

// Advisor tells whether a guest has lost an uplink, and whether its partner could give it one.
type Advisor struct {
	service.Base
	Monitor *hostnet.UplinkMonitor
}

// New returns an Advisor.
func New(base service.Base, monitor *hostnet.UplinkMonitor) *Advisor {
	return &Advisor{Base: base, Monitor: monitor}
}

// IsCutOff reports whether the guest runs on this node and has lost an uplink.
func (a *Advisor) IsCutOff(g *guest.Guest) bool {
	local, _ := a.Monitor.States()
	now := g.State()
	return now.Lifecycle() == state.Running && local.FirstLost(now.Record().Spec.Bridges()) != ""
}

// BridgeToGain returns the bridge for whose sake the guest should migrate to the peer now, or "".
func (a *Advisor) BridgeToGain(g *guest.Guest) string {
	local, _ := a.Monitor.States()
	peer := a.Peers.Info(a.Peers.PartnerOf(g.ID))
	if !peer.WatchesUplinks || peer.MissingPrerequisites[g.ID] != "" || a.Peers.CheckAcceptsGuests(a.Peers.PartnerOf(g.ID)) != nil || !a.Peers.IsReachable(a.Peers.PartnerOf(g.ID)) || a.divergedAtRiskOnPartner(g) != "" {
		return ""
	}
	return scheduler.BetterOnPeer(g.Spec().Bridges(), local, peer.Uplinks)
}

// divergedAtRiskOnPartner describes the acknowledged writes that a migration would make unrecoverable, or
// returns "".
func (a *Advisor) divergedAtRiskOnPartner(g *guest.Guest) string {
	peer := a.Peers.PartnerOf(g.ID)
	return strings.Join(storage.DivergedAtRisk(g.Name(), peer, a.Peers.DivergedDisks(peer, g.ID)), "; ")
}

// LossOnPartner describes an uplink of the guest that the peer has lost, or returns "".
func (a *Advisor) LossOnPartner(spec vm.Spec) string {
	peer := a.Peers.Info(a.Peers.PartnerOf(spec.UUID))
	if bridge := peer.Uplinks.FirstLost(spec.Bridges()); bridge != "" {
		return hostnet.UplinkText(bridge, peer.Uplinks[bridge])
	}
	return ""
}

// CheckPartner returns an error if the running guest would lose an uplink on the peer.
func (a *Advisor) CheckPartner(g *guest.Guest) error {
	local, _ := a.Monitor.States()
	peer := a.Peers.Info(a.Peers.PartnerOf(g.ID))
	for _, bridge := range g.Spec().Bridges() {
		if there := peer.Uplinks[bridge]; g.IsRunning() && there.Lost && !there.Up && !local[bridge].Lost {
			return fmt.Errorf("it would be unreachable on node %s, where %s", a.Peers.PartnerOf(g.ID), hostnet.UplinkText(bridge, there))
		}
	}
	return nil
}

// Note explains why a guest that has lost an uplink is still on this node, or returns "".
func (a *Advisor) Note(g *guest.Guest) string {
	if !a.IsCutOff(g) {
		return ""
	}
	local, _ := a.Monitor.States()
	bridge := local.FirstLost(g.Spec().Bridges())
	if reason := a.EvacuationBlocker(g); reason != "" {
		return fmt.Sprintf("%s; %s stays here, because %s", hostnet.UplinkText(bridge, local[bridge]), g.Name(), reason)
	}
	return fmt.Sprintf("%s; %s is being migrated to %s", hostnet.UplinkText(bridge, local[bridge]), g.Name(), a.Peers.PartnerOf(g.ID))
}

// EvacuationBlocker returns why the guest would not migrate if it lost an uplink, or "".
func (a *Advisor) EvacuationBlocker(g *guest.Guest) string {
	name := a.Peers.PartnerOf(g.ID)
	peer := a.Peers.Info(name)
	switch {
	case a.BridgeToGain(g) != "":
		return ""
	case name == "" || !a.Peers.IsReachable(name):
		return "no other node is reachable"
	case !peer.WatchesUplinks:
		return fmt.Sprintf("node %s runs an older vmctl, which does not report its uplinks", name)
	case peer.MissingPrerequisites[g.ID] != "":
		return fmt.Sprintf("it would not work on node %s: %s", name, peer.MissingPrerequisites[g.ID])
	case a.divergedAtRiskOnPartner(g) != "":
		return a.divergedAtRiskOnPartner(g)
	}
	if err := a.Peers.CheckAcceptsGuests(name); err != nil {
		return err.Error()
	}
	if bridge := scheduler.WorseOnPeer(g.Spec().Bridges(), nil, peer.Uplinks); bridge != "" {
		return fmt.Sprintf("on node %s, %s", name, hostnet.UplinkText(bridge, peer.Uplinks[bridge]))
	}
	return ""
}

// View describes the uplinks of the used bridges for the API.
func (a *Advisor) View() (view []api.Uplink) {
	states, _ := a.Monitor.States()
	byName := map[string]api.Uplink{}
	for _, bridge := range UsedBridges(a.Guests) {
		uplink := api.Uplink{Bridge: bridge, Up: !states[bridge].Lost}
		if !uplink.Up {
			uplink.Reason = states[bridge].Reason
		}
		byName[bridge] = uplink
	}
	for _, bridge := range slices.Sorted(maps.Keys(byName)) {
		view = append(view, byName[bridge])
	}
	return view
}

// UsedBridges returns the bridges of the guests that should run, on either node.
func UsedBridges(guests *guest.Manager) (bridges []string) {
	for _, g := range guests.List() {
		if now := g.State(); now.ShouldRun() {
			bridges = append(bridges, now.Record().Spec.Bridges()...)
		}
	}
	slices.Sort(bridges)
	return slices.Compact(bridges)
}

// Advertise adds this host's uplinks to the node's info.
func (a *Advisor) Advertise(info *cluster.NodeInfo) {
	info.Uplinks, info.WatchesUplinks = a.Monitor.States()
	if bridges, err := network.BridgesWithUplink(); err == nil {
		info.UplinkedBridges = bridges
	}
}
