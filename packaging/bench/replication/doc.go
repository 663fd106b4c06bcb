// Package replication measures the write overhead of disk replication. It alternates on one machine
// between an unreplicated disk, QEMU's own mirror job and vmctl's replicator.
//
// It measures at two levels: inside a real guest, and at the block layer, where a slow emulated CPU
// cannot mask the overhead. For the latter, QEMU's block layer runs in qemu-storage-daemon and an
// NBD client takes the place of the guest's disk device. Both levels run on tmpfs and on a drive.
// A last part measures the cost of the activity log.
package replication
