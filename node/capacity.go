package node

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
)

const (
	// alarmWouldNotFit is active while one node alone could not run the guests of both. This
	// happens after a user bypasses the capacity check with --force, or when a node's memory
	// shrinks.
	alarmWouldNotFit      = "would-not-fit"
	capacityCheckInterval = time.Second
)

// alarmPeerLacks is active while the peer is missing something that a protected guest needs in
// order to run there, such as a bridge.
const alarmPeerLacks = "peer-lacks"

// watchFailoverCapacity raises and clears alarmWouldNotFit and alarmPeerLacks until ctx is done. It
// also raises the postponed alarms in delayedAlarms once their delay is over.
func (n *Node) watchFailoverCapacity(ctx context.Context) {
	task.Every(ctx, capacityCheckInterval, func() {
		n.delayedAlarms.release(shouldDelayAlarm(n), n.raiseCoreAlarm)
		n.refreshCoreAlarms(ctx)
		if text, known := n.commands.AdmissionInput().FailoverCapacityProblem(); known {
			n.alarms.RaiseOrClear(alarmWouldNotFit, "", text != "", text)
		}
		for _, g := range n.guests.List() {
			peerInfo, received := n.exchange.PeerInfo(n.members.PartnerOf(g.ID))
			now, missing := g.State(), peerInfo.MissingPrerequisites[g.ID]
			active := received != 0 && now.IsOwner() && now.IsRunning() && now.Record().Spec.Protection.Level != vm.ProtectNone && missing != ""
			name, text := now.Record().Spec.Name, ""
			if active {
				text = fmt.Sprintf("%s would not work on the peer: %s", name, missing)
			}
			n.alarms.RaiseOrClear(alarmPeerLacks, name, active, text)
		}
	})
}
