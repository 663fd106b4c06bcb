package node

import (
	"context"
	"net/http"
	"time"

	"vmctl/node/backup"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/wire"
)

// purposeSnapshots names the connections on which one node writes to, and reads from, the
// snapshots of the other.
const purposeSnapshots = "snapshots"

// idleSnapshots is how long such a connection is kept for the next request.
const idleSnapshots = 30 * time.Second

// bothSnapshots has each node use those of the other.
type bothSnapshots struct{ *Node }

// peer is the other node's side.
func (n bothSnapshots) peer() *backup.Peer {
	return &backup.Peer{Name: n.other, Transport: &http.Transport{DialContext: dialFor(n.members, purposeSnapshots), IdleConnTimeout: idleSnapshots}}
}

// other is the other node, if it answers and keeps snapshots.
func (n bothSnapshots) other() string {
	other, paired := n.members.Peer()
	if said, _ := n.exchange.Said(); !paired || !said.Snapshots || !n.core.PeerHeard() {
		return ""
	}
	return other.Name
}

// serve has the peer use those of this node.
func (n bothSnapshots) serve(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	if _, err := n.snapshots.Shelf(ctx); err != nil { // makes the place if there is none yet
		n.log.Warn("cannot open the snapshots of this node for the peer", "error", err)
		conn.Close()
		return
	}
	serveHTTP(ctx, conn, repository.Handler(n.snapshots.Place()), n.log)
}
