// Package undo stores a replica's disk image with an undo log, so that the image can be rolled back
// exactly to an earlier marker.
//
// A marker is a numbered rollback point. The image at PATH is raw and sparse. The directory
// PATH.undo holds one segment per marker. Segment N contains the old content of the blocks first
// overwritten between marker N and the next marker. Nothing is logged while there is no marker, as
// during a replica's initial sync.
//
// The package deals in bytes, blocks and markers. It must not depend on guests, epochs, links or
// the purpose of a marker.
//
// # Invariants
//
//   - A block's old content is in the segment (write(2) has returned) before the block is
//     overwritten. A torn tail can only be the record that was being written when the process died.
//     Its block was not overwritten, so Open truncates it.
//   - A block is logged at most once per segment, so a segment is never larger than the image plus
//     the record headers. If two processes logged the same block, the older record wins, because
//     records are undone newest first.
//   - Records hold contents, not deltas. Undoing is therefore idempotent, and an interrupted
//     rollback is simply repeated.
//   - MergeRollbackMarkers gives up rollback points. It moves their records into the segment of an older
//     marker, and removes their segments once the merge is durable. Meanwhile a block may be in two
//     segments; the older record is undone last and has the older content.
//   - The pre-resync content (see Disk.PreservePreResyncContent) has its own undo log, which is made
//     durable before a block is overwritten. Unlike a marker, that content survives a power loss.
//   - A PointInTimeView shows the content at a marker while writes continue and markers are
//     dropped. A view never makes a write fail: it is invalidated when space runs out.
//   - An image grows only through GrowImage, which is given the old size. Earlier records stay valid,
//     because the new part was empty when they were written.
//   - A marker that follows no write gets its segment with the next write. If the process dies before
//     that, the caller brings the marker back with RestoreRollbackMarker.
//   - A watched disk (see Disk.Watch) never writes to an image that another program has changed, so it
//     cannot hide that change. The next process learns of it from CheckImage.
//   - Marker numbers increase. After Rollback(N), N is the newest marker and nothing has been
//     written since.
//
// # Crash safety
//
// A disk survives the death of the process at any point, because the page cache keeps what write(2)
// accepted. A power loss does not preserve the order of unsynced writes, so after one the caller
// must resync the disk with the other host. A rollback survives a power loss if SyncLog was called
// before it and the rollback is repeated afterwards.
package undo
