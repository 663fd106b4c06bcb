package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/task"
)

const (
	// alarmPathLost is active while one of several paths to the peer is down.
	alarmPathLost     = "path-lost"
	pathCheckInterval = time.Second
	// pathAlarmDelay is how long a path must be down, and another one up, before the alarm is raised.
	// The paths of a peer that starts or stops do not all change at the same instant.
	pathAlarmDelay = 2 * time.Second
)

// watchPaths updates alarmPathLost until ctx is done. While every path is down, the alarm for the
// lost peer says so instead.
func (n *Node) watchPaths(ctx context.Context) {
	var degradedSince time.Time
	task.Every(ctx, pathCheckInterval, func() {
		var texts []string
		for _, node := range n.members.Peers() {
			if text := lostPathsText(node, n.members.PeerPaths(node)); text != "" {
				texts = append(texts, text)
			}
		}
		text := strings.Join(texts, "; ")
		if text == "" {
			degradedSince = time.Time{}
			n.alarms.RaiseOrClear(alarmPathLost, "", false, "")
			return
		}
		if degradedSince.IsZero() {
			degradedSince = time.Now()
		}
		if time.Since(degradedSince) >= pathAlarmDelay {
			n.alarms.RaiseOrClear(alarmPathLost, "", true, text)
		}
	})
}

// lostPathsText describes the paths that are down, or returns "" if all or none are.
func lostPathsText(peer string, paths []cluster.PathStatus) string {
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
	return fmt.Sprintf("node %s does not answer at %s; %s", peer, strings.Join(lost, " or "), effect)
}

func pathText(path cluster.PathStatus) string {
	if path.Interface == "" {
		return path.Addr
	}
	return fmt.Sprintf("%s (interface %s)", path.Addr, path.Interface)
}
