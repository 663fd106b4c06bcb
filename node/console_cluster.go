package node

import (
	"context"
	"time"

	"vmctl/node/cluster"
)

// loginSyncTimeout is how long a login waits for a node that may be off.
const loginSyncTimeout = 2 * time.Second

// consoleCluster implements web.Cluster.
type consoleCluster struct {
	self  string
	peers *cluster.Peers
}

func (c consoleCluster) Self() string { return c.self }

// Sync also tries the nodes that count as unreachable, because an agent that has just started has heard from none.
func (c consoleCluster) Sync(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, loginSyncTimeout)
	defer cancel()
	nodes := c.peers.Names()
	if synced := cluster.AskAll(nodes, func(node string) (string, error) { return node, c.peers.SyncWith(ctx, node) }); len(synced) < len(nodes) {
		c.peers.TriggerSync()
	}
}
