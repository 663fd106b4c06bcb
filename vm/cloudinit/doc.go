// Package cloudinit makes the small read-only disk from which cloud-init sets a guest up when it
// boots: who may log in, the guest's name, its addresses.
//
// It must not know of files or of QEMU: a seed is made of the guest's spec alone, whenever a
// machine starts. So it is wherever the spec is, on the peer, in snapshots and in backups.
//
// Invariants:
//   - The same spec gives the same bytes, on every host.
//   - Whatever a name, a key or an address has in it, what is written is text that every YAML
//     reader takes for just that.
//   - All seeds have one size, so that one can take another's place under a running guest.
package cloudinit
