// Package postcopy transfers the memory of a guest that already runs on the destination of a
// post-copy migration. Faulted pages are fetched on demand, and the rest in the background.
//
// It must not depend on guest ownership, peer discovery or QEMU's migration stream.
//
// Invariants:
//   - The memory on the source does not change, so any page may be requested again over any
//     connection.
//   - A lost connection only blocks the guest, until the configured ReconnectTimeout expires.
package postcopy
