// Package checkpoint puts checkpoints together: on the owner a Protector captures
// RAM, device state and disk marker of one instant and sends them; on the peer
// a Replica holds disks and replica, and gives out what to resume.
//
// The packages beside it do the parts: memory (changed pages), replica (staging and
// committing), replicator (disk writes), undo (rollback), nbd (QEMU's disk
// protocol). This package knows the order of steps. It must not know who may own a
// guest, how the peer is found, or how QEMU is spoken to: it gets a Machine, a
// Mirror, streams and callbacks.
//
// Invariants:
//   - the guest is stopped while RAM, device state and marker are taken, and the
//     guard ends the pause if the agent does not; a checkpoint whose pause was
//     ended by the guard is thrown away;
//   - nothing is captured unless every disk's mirror job is ready: a job that
//     failed has let writes past it, so it is started again and those writes are compared;
//   - only a guest that this package stopped is continued by it.
package checkpoint
