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
	Core     *lease.Driver
}

// Dial opens a connection to the peer for the given purpose.
func (l Link) Dial(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return l.Members.Dial(ctx, purpose, guest, opts)
}

// SyncRecords synchronizes the guest records with the peer.
func (l Link) SyncRecords(ctx context.Context) error { return l.Exchange.Sync(ctx) }

// IsReachable reports whether the lease core has recently received a message from the peer.
func (l Link) IsReachable() bool { return l.Core.IsPeerReachable() }

// Info returns the peer's latest advertised info.
func (l Link) Info() NodeInfo {
	info, _ := l.Exchange.PeerInfo()
	return info
}
