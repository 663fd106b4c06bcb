package guest

import (
	"context"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/vm/specs"
)

// Several parts of a guest use these interfaces. One that only a single part needs is declared with that part.

// leaseClient asks the lease core about one guest. *LeaseRecord implements it.
type leaseClient interface {
	voterView
	RequestFromLeaseCore(ctx context.Context, newEvent func(requestID uint64, guest ha.GuestID) ha.Event) error
	RepairLeaseRecord(ctx context.Context) error
	MarkLeaseRecordStale()
	isReplicaEligible(ctx context.Context) bool
	fencesPartner(ctx context.Context) bool
	outdateReplica(ctx context.Context) error
}

// voterView knows what the other voters may hold of the guest's lease record. *LeaseRecord implements it.
type voterView interface {
	isWantedByVoters() bool
	hasTiebreaker() bool
}

// leaseStatusReader reads a guest's lease records. *lease.Driver implements it.
type leaseStatusReader interface {
	GuestStatus(ctx context.Context, uuid string) (ha.LeaseCoreStatus, error)
}

// damageFinder examines the images of a stopped guest. *Images implements it.
type damageFinder interface {
	ImageDamage(ctx context.Context) (string, error)
	RefuseIfDamaged(ctx context.Context, attempt string, disks []specs.Disk) error
}

// recordSyncer passes this node's records to another. Peers implements it.
type recordSyncer interface {
	IsReachable(node string) bool
	SyncWith(ctx context.Context, node string) error
}

// handoverPeers prepares the partner for the ownership of a guest. Peers implements it.
type handoverPeers interface {
	recordSyncer
	PartnerOf(uuid string) string
	CheckAcceptsGuests(node string) error
}

// partnerInfo returns what a guest's partner has reported of itself. Peers implements it.
type partnerInfo interface {
	PartnerOf(uuid string) string
	Info(node string) cluster.NodeInfo
}

// agentLifetime tells the end of the agent from the end of a guest's role. The Manager implements it.
type agentLifetime interface{ IsAgentStopping() bool }
