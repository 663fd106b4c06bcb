// Package flash makes a guest's UEFI variables durable before the firmware confirms them.
//
// A flash has no flush command, so QEMU leaves its writes in the page cache. A blklogwrites filter therefore reports each write
// to a Syncer, which syncs the image if the write commits a variable. The firmware continues after the reply.
//
// The Syncer runs in the guest's guard, which lives as long as QEMU. It does not allocate for a write.
package flash
