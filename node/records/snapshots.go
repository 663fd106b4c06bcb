package records

import "vmctl/store"

// PeerSnapshotCopyStatus tracks another node's copy of a snapshot.
type PeerSnapshotCopyStatus struct {
	// Created is set once this node has created the copy. It is not created again if the user removes
	// it.
	Created bool `msgpack:"made"`
	// Remove is set if the copy must be removed as soon as that node is reachable.
	Remove bool `msgpack:"remove,omitempty"`
}

// SnapshotCopies stores, by snapshot ID, the status of each snapshot's copy on another node.
var SnapshotCopies = store.NewTable[PeerSnapshotCopyStatus]("snapshots")
