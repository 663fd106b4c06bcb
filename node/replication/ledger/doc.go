// Package ledger stores the resync metadata of one host's copy of a guest's disks, much like DRBD's
// metadata: the generation, the out-of-sync map, the activity log, and the blocks changed since
// recent snapshots. A ledger belongs to the image files, so it stays valid when the host changes
// its role.
//
// The package identifies image files only by inode and change time. It must not depend on QEMU,
// streams or leases. docs/design/resync.md describes the protocol.
//
// # Invariants
//
//   - Two copies that share a generation differ only within the union of their out-of-sync maps. If
//     one copy is lossy (it may have lost acknowledged writes), they may also differ in the other
//     copy's unconfirmed chunks.
//   - While a guest runs, the stored maps lack its newest writes. QEMU's dirty bitmap covers those
//     writes while QEMU runs, and the activity log covers them afterwards. If both are gone, the
//     ledger is invalidated.
//   - A chunk leaves the unconfirmed map only when both hosts have flushed it.
//   - A ledger that cannot be stored is removed. A missing ledger means that everything differs.
//   - A copy differs from a tracked snapshot only in that snapshot's changed chunks, unless the
//     copy is lossy.
//   - A restore is stored in all maps before it changes an image. If anything else uses the images
//     before that restore has ended, the ledger is invalidated.
package ledger
