// Package ledger keeps the persistent metadata of one host's copy of a guest's disks: its
// generation, its out-of-sync map, its activity log, and the blocks that changed since recent
// snapshots. A ledger belongs to the files, so it stays valid when the host changes its role.
//
// The package knows image files only by their identity and change time. It must not know
// QEMU, streams or leases. docs/resync.md describes the protocol.
//
// Invariants:
//   - Two copies that share a generation differ only in the union of their out-of-sync maps.
//     If one copy is lossy, they may also differ in the other copy's unconfirmed chunks.
//   - While a guest runs, the stored maps lack its newest writes. QEMU's dirty bitmap has those
//     while QEMU lives, and the activity log has them afterwards. If both are gone, the ledger
//     is invalidated.
//   - A chunk leaves the unconfirmed map only when both hosts have flushed it.
//   - A ledger that cannot be stored is removed. A missing ledger means that everything differs.
//   - A copy differs from a tracked snapshot only in that snapshot's changed chunks, unless
//     the copy is lossy.
package ledger
