// Package replication is the owner's side of a guest's replication: it keeps the replica
// on the peer up to date, says how good it is, and lets the disks grow.
//
// Invariants:
//   - the replica is outdated durably before one write goes without it;
//   - it counts again only when everything that it lacks was found and sent;
//   - one goroutine, Keep, makes and ends the protector of a running guest.
//
// # Standby (files standby*.go)
//
// This part is the peer's side of a guest that another node owns: its replica,
// the standby that waits beside it, and the takeover that makes both the guest.
//
// Whether this node may take the guest is the lease core's to say; here it is done.
//
// Invariants:
//   - a replica is opened, prepared and closed by one at a time;
//   - a standby executes nothing before it is claimed under the new epoch;
//   - what a former owner has written last is put away, never overwritten.
package replication
