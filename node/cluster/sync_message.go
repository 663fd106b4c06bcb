package cluster

import (
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/pool"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/vm/specs"
)

// SyncMessage carries one node's guest records, settings and status to another. Applying
// messages is idempotent and independent of their order.
type SyncMessage struct {
	Guests    map[string]records.Guest              `msgpack:"guests"`
	Witnesses []Witness                             `msgpack:"witnesses"`
	Node      NodeInfo                              `msgpack:"node"`
	State     NodeAdminState                        `msgpack:"state"` // the sender's maintenance and shutdown state
	Diverged  map[string][]records.DivergedDisks    `msgpack:"kept"`  // disk copies that the sender set aside after failovers, by guest
	Backups   map[string]records.BackupCatalogEntry `msgpack:"backups,omitempty"`
	Settings  map[string]records.Setting            `msgpack:"settings,omitempty"`
	// Versions lists the version of every guest record that the sender has. Guests then holds only
	// the records that the receiver lacks.
	Versions map[string]records.GuestRecordVersion `msgpack:"versions,omitempty"`
	// More is set if the receiver is missing more records than fit into one message.
	More bool `msgpack:"more,omitempty"`
	// Roster is nil if the cluster has never grown.
	Roster *records.Roster  `msgpack:"roster,omitempty"`
	Keys   *keyring.Keyring `msgpack:"keys,omitempty"`
	// Digest summarizes the sender's records, settings and backup records. A node that is joining sends none.
	Digest uint64 `msgpack:"digest,omitempty"`
	// Brief is set if Versions, Settings and Backups are left out, in the expectation that the digests
	// match once Guests is merged. If they do not, a complete message follows.
	Brief bool `msgpack:"brief,omitempty"`
}

// versions returns the version of every guest record that the sender of k has.
func (k SyncMessage) versions() map[string]records.GuestRecordVersion {
	if k.Versions != nil {
		return k.Versions
	}
	return map[string]records.GuestRecordVersion{} // nil would mean that they are unknown
}

// needsRecord reports whether a node needs version v of a guest's record, given the versions that
// it has. A node does not need the removal record of a guest that it never knew.
func needsRecord(peerVersions map[string]records.GuestRecordVersion, id string, v records.GuestRecordVersion) bool {
	theirs, known := peerVersions[id]
	return known && v.NewerThan(theirs) || !known && !v.Removed
}

// hasUnsent reports whether a node still needs a guest record that message k left out.
// peerVersions lists the record versions that a node has.
func (k SyncMessage) hasUnsent(peerVersions map[string]records.GuestRecordVersion) bool {
	for id, version := range k.Versions {
		if _, included := k.Guests[id]; !included && needsRecord(peerVersions, id, version) {
			return true
		}
	}
	return false
}

// NodeInfo is what a node advertises about itself. It is zero until the node has answered.
type NodeInfo struct {
	Protocol protocol.Number `msgpack:"protocol,omitempty"`
	protocol.NodeFlags

	CPUs               int                    `msgpack:"cpus"`
	Memory             int64                  `msgpack:"memory"`          // bytes available to guests
	TmpfsBytes         int64                  `msgpack:"files,omitempty"` // size of the tmpfs that holds guest memory
	Maintenance        bool                   `msgpack:"maintenance"`
	Addr               string                 `msgpack:"addr,omitempty"`  // address at which the others can reach the node
	FreeDiskBytes      int64                  `msgpack:"room,omitempty"`  // free, unreserved bytes for guest disks
	OvercommittedBytes int64                  `msgpack:"short,omitempty"` // bytes reserved for incoming guests beyond the free space
	QEMU               specs.QEMUCapabilities `msgpack:"qemu,omitempty"`  // what the node's QEMU offers to guests
	Alarm              string                 `msgpack:"alarm"`           // text of an active alarm that blocks automatic migration to the node
	Running            []string               `msgpack:"running"`         // UUIDs of the guests running on the node
	// Paths lists all of the node's addresses if it has several. Addr is then the first of them.
	Paths []transport.Path `msgpack:"paths,omitempty"`
	// Uplinks holds the state of each of the node's bridges whose uplink is down, or has been lately.
	// It is meaningful only if WatchesUplinks is set, which follows the first sample.
	Uplinks        scheduler.Uplinks `msgpack:"uplinks,omitempty"`
	WatchesUplinks bool              `msgpack:"watches_uplinks,omitempty"`
	// Pools lists the node's storage pools. ReplicaPools has an entry
	// for each guest of which the node has a replica, by UUID. The entry gives the pool of each disk that
	// is not at its default path.
	Pools        pool.Statuses                `msgpack:"pools,omitempty"`
	ReplicaPools map[string]map[string]string `msgpack:"replica_pools,omitempty"`
	// IsStateEncrypted is set if the state directory is known to be on encrypted storage.
	IsStateEncrypted bool `msgpack:"state_encrypted,omitempty"`
	// Standbys holds, for each guest of which the node has a replica, the state of the QEMU process
	// that waits to resume the guest. The key is the guest's UUID.
	Standbys map[string]records.StandbyStatus `msgpack:"standbys,omitempty"`
	// MissingPrerequisites says, for each guest of which the node has a replica, what the node is missing to run
	// the guest, such as a bridge. The key is the guest's UUID.
	MissingPrerequisites map[string]string `msgpack:"lacks,omitempty"`
	// Offer is what the node has for any guest; see Peers.Shortfall.
	Offer specs.Offer `msgpack:"offer,omitempty"`
	// UplinkedBridges lists the node's bridges that have an uplink, that is, that connect more than just
	// guests. Such a bridge has a port that is not a tap device, or the host has an address on it.
	UplinkedBridges []string `msgpack:"leading,omitempty"`
	// IPv6Bridges lists the bridges across which the node's guests can use IPv6.
	IPv6Bridges []string `msgpack:"ipv6_bridges,omitempty"`
	// Fallbacks holds, for each of the node's out-of-sync replicas, the older guest state from
	// which a manual failover could start. The key is the guest's UUID.
	Fallbacks map[string]records.ReplicaRecoveryPoint `msgpack:"fallbacks,omitempty"`

	FailoverObstacles FailoverObstacles `msgpack:"obstacles,omitempty"`

	Version     string       `msgpack:"version,omitempty"`
	QEMUVersion string       `msgpack:"qemu_version,omitempty"`
	Console     *ConsoleInfo `msgpack:"console,omitempty"`

	// RunningReplicated lists the replicated guests that the node runs,
	// and WaitingReplicated those whose start the other site has not confirmed.
	RunningReplicated []string `msgpack:"running_replicated,omitempty"`
	WaitingReplicated []string `msgpack:"waiting_replicated,omitempty"`
	// SiteProtocols holds the protocol of each second site that has answered the node.
	SiteProtocols map[string]protocol.Number `msgpack:"site_protocols,omitempty"`
	// ConfigGeneration is the Gen of the pair's ha.ClusterConfig on the node, or 0 if it is unknown.
	ConfigGeneration uint64 `msgpack:"config_generation,omitempty"`

	// GrowBlocker says why the node's pair cannot grow.
	GrowBlocker string            `msgpack:"grow_blocker,omitempty"`
	Labels      map[string]string `msgpack:"labels,omitempty"`
	// The remaining fields are set only in a grown cluster.
	Bridges []string `msgpack:"bridges,omitempty"`
	Load    float64  `msgpack:"load,omitempty"`  // the busy fraction of the CPUs
	Seeds   []string `msgpack:"seeds,omitempty"` // UUIDs of the guests whose disks are being copied ahead to the node
	// EndedSeats counts the node's lease records of former seats and of removed guests. Votes counts the
	// records that it holds as a third vote.
	EndedSeats int `msgpack:"ended_seats,omitempty"`
	Votes      int `msgpack:"votes,omitempty"`
}

// FailoverObstacles says what would keep a node from taking guests over, although it has their replicas.
type FailoverObstacles struct {
	NoVoteWith  []string `msgpack:"no_vote_with,omitempty"` // the partners whose third vote the node does not reach
	CannotFence bool     `msgpack:"cannot_fence,omitempty"`
	CannotStore bool     `msgpack:"cannot_store,omitempty"`
}

// CheckSupportsSpec fails if the node is known to ignore a setting of a guest.
func (i NodeInfo) CheckSupportsSpec(spec specs.Spec) error {
	return i.Protocol.CheckSpec("the guest's partner", spec)
}

// ConsoleInfo describes a node's web console and its certificate.
type ConsoleInfo struct {
	URL     string    `msgpack:"url"`
	Expires time.Time `msgpack:"expires"`
	KeyPin  string    `msgpack:"key_pin"`
}
