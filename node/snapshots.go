package node

import (
	"context"
	"net/http"
	"time"

	"vmctl/node/backup"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/wire"
)

// purposeSnapshots identifies connections on which a node reads and writes the peer's snapshot
// store.
const purposeSnapshots = "snapshots"

// snapshotIdleTimeout is how long an idle snapshot connection is kept for reuse.
const idleSnapshots = 30 * time.Second

// snapshotSharing gives each node access to the other's snapshot store.
type bothSnapshots struct{ *Node }

// peer returns a client for the peer's snapshot store.
func (n bothSnapshots) peer() *backup.Peer {
	return &backup.Peer{Name: n.other, Transport: &http.Transport{DialContext: dialFor(n.members, purposeSnapshots), IdleConnTimeout: idleSnapshots}}
}

// peerName returns the peer's name, or "" if there is no reachable peer that supports snapshots.
func (n bothSnapshots) other() string {
	other, paired := n.members.Peer()
	if said, _ := n.exchange.Said(); !paired || !said.Snapshots || !n.core.PeerHeard() {
		return ""
	}
	return other.Name
}

// serve serves this node's snapshot store to the peer on one connection.
func (n bothSnapshots) serve(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	if _, err := n.snapshots.Shelf(ctx); err != nil { // creates the store on first use
		n.log.Warn("cannot open the snapshots of this node for the peer", "error", err)
		conn.Close()
		return
	}
	serveHTTP(ctx, conn, repository.Handler(n.snapshots.Place()), n.log)
}
