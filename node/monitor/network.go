package monitor

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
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
func (m *Monitor) watchBridges(ctx context.Context) {
	task.Every(ctx, bridgeCheckInterval, func() {
		for _, g := range m.Guests.List() {
			now := g.State()
			if !now.IsRunning() && (now.IsOwner() || now.StandbyStatus().State != api.StandbyReady) {
				m.Alarms.RaiseOrClear(alarmNetworkLost, g.Name(), false, "")
				continue // a guest attaches its NICs when it starts
			}
			bridges, err := m.platform.ReattachTaps(now.Record().Spec)
			if len(bridges) > 0 {
				text := g.Name() + " was reattached to " + strings.Join(bridges, ", ") + " because the bridge had been recreated"
				m.Journal.Record(events.Warning, "network-joined", g.Name(), text)
			}
			text := ""
			if err != nil {
				text = g.Name() + " has no network: " + events.JoinLines(err.Error())
			}
			m.Alarms.RaiseOrClear(alarmNetworkLost, g.Name(), err != nil && now.IsRunning(), text)
		}
	})
}

const (
	// alarmPathLost is active while one of several paths to a node is down.
	alarmPathLost     = "path-lost"
	pathCheckInterval = time.Second
	// pathAlarmDelay is how long a path must be down, and another one up, before the alarm is raised.
	// The paths of a node that starts or stops do not all change at the same instant.
	pathAlarmDelay = 2 * time.Second
)

// watchPaths updates alarmPathLost until ctx is done. While every path is down, the alarm for the
// lost node says so instead.
func (m *Monitor) watchPaths(ctx context.Context) {
	var degradedSince time.Time
	task.Every(ctx, pathCheckInterval, func() {
		var texts []string
		for _, node := range m.Peers.Names() {
			if text := lostPathsText(node, m.Peers.Paths(node)); text != "" {
				texts = append(texts, text)
			}
		}
		text := strings.Join(texts, "; ")
		if text == "" {
			degradedSince = time.Time{}
			m.Alarms.RaiseOrClear(alarmPathLost, "", false, "")
			return
		}
		if degradedSince.IsZero() {
			degradedSince = time.Now()
		}
		if time.Since(degradedSince) >= pathAlarmDelay {
			m.Alarms.RaiseOrClear(alarmPathLost, "", true, text)
		}
	})
}

// lostPathsText describes the paths that are down, or returns "" if all or none are.
func lostPathsText(node string, paths []cluster.PathStatus) string {
	var lost []string
	for _, path := range paths {
		if !path.Up {
			lost = append(lost, pathText(path))
		}
	}
	if len(lost) == 0 || !slices.ContainsFunc(paths, func(p cluster.PathStatus) bool { return p.Up }) {
		return ""
	}
	effect := "guests are not replicated, because the remaining paths are reserved for heartbeats"
	if i := cluster.ReplicationPath(paths); i >= 0 {
		effect = "replication uses " + pathText(paths[i])
	}
	return fmt.Sprintf("node %s does not answer at %s; %s", node, strings.Join(lost, " or "), effect)
}

func pathText(path cluster.PathStatus) string {
	if path.Interface == "" {
		return path.Addr
	}
	return fmt.Sprintf("%s (interface %s)", path.Addr, path.Interface)
}
