// Package cluster is this node's view of the other nodes: who they are, how to reach them, what they
// advertise, and the records that all nodes share. A pair is a cluster of two.
//
// Other packages use [Peers]. They ask for a guest's partner, a node by name, or all nodes. Outside this
// package, only registry, membership and topology know whether the cluster has an etcd.
//
// The package must not decide which node may run a guest. The lease core does that.
//
// Invariants:
//   - A node stores its state durably before it advertises it.
//   - Records may arrive late, twice, or in any order. The newer record wins, and concurrent changes of a setting are all kept.
//   - A node that has left a cluster accepts no further records from it.
//   - Every call to another node names that node. Members resolves the name when it dials, and
//     refuses a name that is not a member's.
package cluster
