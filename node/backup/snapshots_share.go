package backup

import (
	"context"
	"net/http"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/node/peerapi"
	"vmctl/snapshot/repository"
)

// ConnPurposeSnapshots identifies the connections on which a node reads and writes another's snapshot store.
const ConnPurposeSnapshots = "snapshots"

// snapshotIdleTimeout is how long an idle snapshot connection is kept for reuse.
const snapshotIdleTimeout = 30 * time.Second

// NewPeerSnapshotStore returns a client for the snapshot stores of the nodes that answer and have one.
func NewPeerSnapshotStore(peers *cluster.Peers) *PeerSnapshotStore {
	return &PeerSnapshotStore{
		Reachable: func() []string {
			return slices.DeleteFunc(peers.Reachable(), func(node string) bool {
				info := peers.Info(node)
				return !info.StoresSnapshots
			})
		},
		Transport: func(node string) http.RoundTripper {
			return &http.Transport{DialContext: peerapi.Dialer(peers.DialBulk, node, ConnPurposeSnapshots), IdleConnTimeout: snapshotIdleTimeout}
		},
	}
}

// ServeStore serves this node's snapshot store to another node on one connection.
func (s *SnapshotManager) ServeStore(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	if _, err := s.LocalStore.Open(ctx); err != nil { // creates the store on first use
		s.Log.Warn("cannot open the snapshots of this node for the peer", "error", err)
		conn.Close()
		return
	}
	peerapi.Serve(ctx, conn, repository.NewBackendHandler(s.LocalStore.Backend()), s.Log)
}
