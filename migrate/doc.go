// Package migrate is the state machine that migrates a guest from this node, the source, to another
// node, the destination.
//
// [Run] takes every migration through the same phases. The kinds differ in what they copy before
// the ownership transfer:
//
//	phase          pre-copy              post-copy             offline
//	pre-migration  checks                checks                checks
//	reservation    enable checkpoints    replicate the disks   block starts
//	pre-copy       disks, memory rounds  disks                 disks
//	stop-and-copy  remaining memory      device state          -
//	commitment     transfer ownership    transfer ownership    transfer ownership
//	activation     await the guest       await the guest       await the new owner
//	post-copy      -                     serve the memory      -
//
// Commitment is the point of no return. A failure or cancellation before it rolls the reservation
// back and leaves the guest on the source; a live migration ignores cancellation from stop-and-copy
// on. After commitment the migration never rolls back: it waits for the destination, and reports an
// unconfirmed outcome if no answer comes. When a switchover fails, the source's ownership decides
// which case applies, not the error.
//
// The package only decides: it holds the order of the steps, the timeouts and the [PreCopyController]
// rule. It reaches QEMU, leases, stored records and the destination through the interfaces in
// [Migration], which package node/service/migration implements.
package migrate
