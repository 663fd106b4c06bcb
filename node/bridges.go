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
	alarmNetwork = "network-lost"
	bridgesEvery = 2 * time.Second
)

// watchBridges reattaches NICs to their bridges until ctx is done. Restarting the host's network
// recreates the bridges without their ports. Standby guests are reattached too, since they would
// otherwise have no network after a failover.
func (n *Node) keepOnBridges(ctx context.Context) {
	task.Every(ctx, bridgesEvery, func() {
		for _, g := range n.guests.List() {
			now := g.Now()
			if !now.Running() && (now.Mine() || now.Standby.State != api.StandbyReady) {
				n.alarms.Set(alarmNetwork, g.Name(), false, "")
				continue // a guest attaches its NICs when it starts
			}
			bridges, err := n.platform.Rejoin(now.Record.Spec)
			if len(bridges) > 0 {
				n.journal.Record(events.Warning, "network-joined", g.Name(), g.Name()+" is on "+strings.Join(bridges, ", ")+" again: somebody had made the bridge anew")
			}
			text := ""
			if err != nil {
				text = g.Name() + " has no network: " + events.OneLine(err.Error())
			}
			n.alarms.Set(alarmNetwork, g.Name(), err != nil && now.Running(), text)
		}
	})
}
