package node

import (
	"context"
	"net/http"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/backup"
	"vmctl/snapshot/repository"
)

// purposeSnapshots identifies connections on which a node reads and writes the peer's snapshot
// store.
const purposeSnapshots = "snapshots"

// snapshotIdleTimeout is how long an idle snapshot connection is kept for reuse.
const snapshotIdleTimeout = 30 * time.Second

// snapshotSharing gives each node access to the other's snapshot store.
type snapshotSharing struct{ *Node }

// peer returns a client for the peer's snapshot store.
func (n snapshotSharing) peer() *backup.PeerSnapshotStore {
	return &backup.PeerSnapshotStore{Reachable: n.reachable, Transport: func(node string) http.RoundTripper {
		return &http.Transport{DialContext: peerDialer(n.members, node, purposeSnapshots), IdleConnTimeout: snapshotIdleTimeout}
	}}
}

// reachable returns the other nodes that answer and support snapshots.
func (n snapshotSharing) reachable() []string {
	return slices.DeleteFunc(n.commands.ReachablePeers(), func(node string) bool {
		info, _ := n.exchange.PeerInfo(node)
		return !info.StoresSnapshots
	})
}

// serve serves this node's snapshot store to the peer on one connection.
func (n snapshotSharing) serve(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	if _, err := n.snapshots.Open(ctx); err != nil { // creates the store on first use
		n.log.Warn("cannot open the snapshots of this node for the peer", "error", err)
		conn.Close()
		return
	}
	serveHTTP(ctx, conn, repository.NewBackendHandler(n.snapshots.Backend()), n.log)
}
