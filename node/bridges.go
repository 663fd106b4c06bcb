package node

import (
	"context"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/task"
)

const (
	// alarmNetworkLost is active while a NIC of a running guest is not attached to its bridge.
	alarmNetworkLost    = "network-lost"
	bridgeCheckInterval = 2 * time.Second
)

// watchBridges reattaches NICs to their bridges until ctx is done. Restarting the host's network
// recreates the bridges without their ports. Standby guests are reattached too, since they would
// otherwise have no network after a failover.
func (n *Node) watchBridges(ctx context.Context) {
	task.Every(ctx, bridgeCheckInterval, func() {
		for _, g := range n.guests.List() {
			now := g.State()
			if !now.IsRunning() && (now.IsOwner() || now.StandbyStatus().State != api.StandbyReady) {
				n.alarms.RaiseOrClear(alarmNetworkLost, g.Name(), false, "")
				continue // a guest attaches its NICs when it starts
			}
			bridges, err := n.platform.ReattachTaps(now.Record().Spec)
			if len(bridges) > 0 {
				n.journal.Record(events.Warning, "network-joined", g.Name(), g.Name()+" was reattached to "+strings.Join(bridges, ", ")+" because the bridge had been recreated")
			}
			text := ""
			if err != nil {
				text = g.Name() + " has no network: " + events.JoinLines(err.Error())
			}
			n.alarms.RaiseOrClear(alarmNetworkLost, g.Name(), err != nil && now.IsRunning(), text)
		}
	})
}
