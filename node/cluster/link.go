package cluster

import (
	"context"

	"vmctl/node/lease"
	"vmctl/snapshot/wire"
)

// Link gives replication access to the peer.
type Link struct {
	Members  *Members
	Exchange *Exchange
	Core     *lease.Decider
}

// Dial opens a connection to the peer for the given purpose.
func (l Link) Dial(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return l.Members.Dial(ctx, purpose, guest, opts)
}

// SyncRecords synchronizes the guest records with the peer.
func (l Link) Compare(ctx context.Context) error { return l.Exchange.Now(ctx) }

// IsReachable reports whether the lease core has recently received a message from the peer.
func (l Link) Heard() bool { return l.Core.PeerHeard() }

// Info returns the peer's latest advertised info.
func (l Link) Said() Info {
	said, _ := l.Exchange.Said()
	return said
}
