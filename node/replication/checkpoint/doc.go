// Package checkpoint takes continuous checkpoints of a running guest and maintains the guest's
// replica on the peer. On the owner, a [Protector] captures RAM, device state and a disk marker in
// one pause and sends them. On the peer, a [Replica] holds the disks and the last checkpoint, and
// provides the state to resume from after a failover or switchover.
//
// This package orders the steps, and other packages perform them: memory (dirty pages), replica
// (staging and commit), mirror (disk writes), undo (disk rollback) and nbd (QEMU's disk protocol).
// It must not know who may own a guest, how to find the peer, or how to talk to QEMU. The caller
// supplies a [Machine], the disk mirrors, the streams and the other interfaces of [ProtectorConfig].
//
// Invariants:
//   - The guest is paused while RAM, device state and the marker are captured. If the agent does
//     not end the pause in time, the guard resumes the guest and the checkpoint is discarded.
//   - No checkpoint is committed unless the mirror job of every disk is ready. Writes bypass a
//     failed job, so the job is restarted and those writes are resynced.
//   - The package resumes a guest only if it paused that guest itself.
package checkpoint
