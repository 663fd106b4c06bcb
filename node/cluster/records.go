package cluster

import (
	"time"

	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/store"
)

// MembershipRecord is the stored record of the cluster's members and their addresses. The active
// tiebreaker mode and witness are not part of it; the lease state machine stores those in
// records.ClusterConfig.
type MembershipRecord struct {
	Identity  transport.Credentials `msgpack:"identity"`
	Members   []Member              `msgpack:"members"`
	Witnesses []Witness             `msgpack:"witnesses"` // every witness that may still be contacted, newest last
	// Joins counts how often a node has joined this cluster. The count tells a replacement node
	// from the failed node that had the same name.
	Joins uint64 `msgpack:"joins,omitempty"`
	// Roster is nil unless the cluster has ever grown beyond a pair. While it is active, it decides who is in Members.
	Roster *records.Roster `msgpack:"roster,omitempty"`
	// ReachedAt is the address at which another node last reached this one. A DHCP server may give it to that node next.
	ReachedAt string                    `msgpack:"reached_at,omitempty"`
	Keys      keyring.Keyring           `msgpack:"keys"`
	Receipts  map[string]WitnessReceipt `msgpack:"receipts,omitempty"` // by the witness's ID
	// IsRefusedByWitness keeps a boot from undoing Members.SetRefusedByWitness.
	IsRefusedByWitness bool `msgpack:"refused_by_witness,omitempty"`
	// ReportedBars are the bars that came with the refusal of this host.
	ReportedBars map[string]uint64 `msgpack:"reported_bars,omitempty"`
}

// WitnessReceipt describes the pins that a witness has last confirmed to this node.
type WitnessReceipt struct {
	Digest     string `msgpack:"digest"` // see keyring.Keyring.WitnessDigest
	Rotation   uint64 `msgpack:"rotation"`
	IsComplete bool   `msgpack:"complete"` // the witness does not depend on the CA
}

// Member is a node of the cluster and its addresses.
type Member struct {
	Name string `msgpack:"name"`
	Addr string `msgpack:"addr"`
	// Advertised is the address that the node last advertised, which may have a wildcard host.
	Advertised string `msgpack:"told,omitempty"`
	// Paths lists all of the node's addresses if it has several, and is empty otherwise. See allPaths.
	Paths []transport.Path `msgpack:"paths,omitempty"`
	// Installation shuts out the earlier hosts of the name, whose certificates have lower numbers.
	Installation uint64 `msgpack:"installation,omitempty"`
	// IsOverridden is set from a promotion in a pair until this host is heard from again.
	IsOverridden bool `msgpack:"overridden,omitempty"`
}

// Witness is a witness with which the cluster has enrolled.
type Witness struct {
	ID          string `msgpack:"id"` // changes when the witness gets a new state directory
	Name        string `msgpack:"name"`
	Addr        string `msgpack:"addr"`
	Fingerprint []byte `msgpack:"fingerprint"`
}

// joinToken is the stored record of an issued join token.
type joinToken struct {
	Expires time.Time `msgpack:"expires"`
	UsedBy  string    `msgpack:"used_by"`
	IsVoid  bool      `msgpack:"void,omitempty"` // the holder of a former key may have made it
}

// LocalNodeRecord is this node's stored record about itself.
type LocalNodeRecord struct {
	Name        string `msgpack:"name"`
	Boot        uint64 `msgpack:"boot"` // counts agent starts
	Maintenance bool   `msgpack:"maintenance"`
	Down        bool   `msgpack:"down"`    // shut down deliberately; cleared at the next start
	Version     uint64 `msgpack:"version"` // incremented when Maintenance or Down changes
	// DrainsReplicas is set during a maintenance for which the node gives up its replicas too.
	DrainsReplicas bool `msgpack:"drains_replicas,omitempty"`
	// Drained lists the UUIDs of the guests that the node owned when its last maintenance began.
	Drained []string `msgpack:"drained,omitempty"`
	// HostBoot is the kernel's boot ID at the time when the agent last started the autostart
	// guests. A different ID means that the host has rebooted.
	HostBoot string `msgpack:"host_boot,omitempty"`
}

var (
	MembershipTable = store.NewTable[MembershipRecord]("cluster")
	tokenTable      = store.NewTable[joinToken]("tokens")
	peerTable       = store.NewTable[NodeAdminState]("peers")
	nodeTable       = store.NewTable[LocalNodeRecord]("node")
)
