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
// [Primary] itself only orders the steps. Its state belongs to its parts, which [NewPrimary] builds. Each part
// declares the methods that it needs from the others, and needs only parts that come earlier in this list:
//   - partnerClient sends requests to the partner, and localImages reads the guest's disks.
//   - [OutputBuffer] holds the guest's packets, and dirtyLogCache tracks its memory.
//   - tpmSaver stores the TPM's state, replicaVerifier compares the replica, and exitRecorder notes how QEMU ended.
//   - statusReporter shows the replica's phase, compatWatcher tests the partner's QEMU, and shutdownDelayer keeps
//     QEMU alive after the guest's shutdown.
//   - holdSlot has the guest's hold, failoverEligibility outdates the replica, guestHolder begins a hold, and
//     reconfigSlot passes a change of the running guest to Replicate.
//   - syncMarker marks the replica in sync, protectorConfigurer and protectorKeeper provide the
//     checkpoint.Protector, and replicaLink connects it with the partner.
//   - offlineCopier, addedDiskCopier and replicaSeeder copy disks beside that link.
//   - stoppedDiskChanger, diskGrower, hotplugger, [DiskRelocator] and [SnapshotCapturer] carry out the operations.
//
// The parts share one lock, pauseMu. It is taken before QEMU's run state lock, and the hold of a running guest
// keeps both until it ends.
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
