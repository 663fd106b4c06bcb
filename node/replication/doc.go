// Package replication keeps a guest's replica on the partner in sync and turns that replica into the
// running guest on failover or switchover. Each node has a [Primary] and a [Secondary] for every
// guest and uses the one that matches its current role. They share the node's [Service].
//
// # Primary
//
// The primary runs on the guest's owner. It mirrors the disks, sends checkpoints, buffers the
// guest's network output and reports the state of the replica. It also performs the operations that
// must be coordinated with replication: disk growth, hotplug, disk relocation and point-in-time
// captures.
//
// Invariants:
//   - The replica is durably marked outdated before any write bypasses it.
//   - A guest without mirrors runs only with an outdated replica; otherwise it is held (hold.go).
//   - The replica is in sync again only after all missing data has been found and sent.
//   - Only [Primary.Replicate] creates and closes the checkpoint.Protector
//     of a running guest.
//
// # Secondary
//
// The secondary runs on the partner. It holds the replica and the standby, a pre-started QEMU that
// waits for the guest's state. The lease core (package ha) decides whether this node may run the
// guest; the secondary only carries out the failover. Its parts [Standby], [DivergedStore] and
// [SharedDisks] have state of their own.
//
// Invariants:
//   - Opening, preparing and closing a replica are serialized.
//   - A standby executes no guest code until it has been claimed under the new epoch.
//   - A former owner's last writes are preserved as diverged disks, never simply overwritten.
package replication
