package cluster

import (
	"context"
	"net"

	"vmctl/ha/wire"
	"vmctl/node/lease"
)

// PeerLink bundles what package replication needs from the peer: connections, record syncs,
// reachability and advertised capabilities.
type PeerLink struct {
	Members      *Members
	RecordSyncer *RecordSyncer
	LeaseDriver  *lease.Driver
}

// PartnerOf returns the name of the other node that holds a guest: its replica node if this node
// owns the guest, and its owner otherwise.
func (l PeerLink) PartnerOf(guest string) (nodeName string) { return l.Members.PartnerOf(guest) }

// Dial opens a connection for replication to the named node.
func (l PeerLink) Dial(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return l.Members.DialBulk(ctx, node, purpose, guest, opts)
}

// HasBetterPath reports whether replication should leave its connection to remote for another path.
func (l PeerLink) HasBetterPath(node string, remote net.Addr) bool {
	return l.Members.HasBetterPath(node, remote)
}

// SyncRecords synchronizes the guest records with the named node.
func (l PeerLink) SyncRecords(ctx context.Context, node string) error {
	return l.RecordSyncer.SyncWith(ctx, node)
}

// IsReachable reports whether a message has recently arrived from the named node.
func (l PeerLink) IsReachable(node string) bool { return l.LeaseDriver.IsReachable(node) }

// Info returns the named node's latest advertised info.
func (l PeerLink) Info(node string) NodeInfo {
	info, _ := l.RecordSyncer.PeerInfo(node)
	return info
}
