// Package postcopy brings the memory of a guest that runs on this node already from the node
// on which it stood still: what the guest wants first, and the rest behind its back.
//
// It must not know who owns the guest, how nodes find each other, or QEMU's stream.
//
// Invariants:
//   - the memory on the other node does not change, so any page may be asked for again,
//     over any connection;
//   - a lost connection makes the guest wait, and nothing else, until Patience is over.
package postcopy
