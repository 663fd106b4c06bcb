// Package nbd implements the subset of the Network Block Device protocol that QEMU uses: a
// fixed-newstyle server that exports Devices, and a client that reads exports sparsely through
// structured replies. The server sends simple replies. If all its Devices implement SparseDevice,
// it also offers structured replies and block status.
//
// The package deals only in bytes, offsets and the protocol. It must not know about guests,
// replicas or links, or why a device is slow.
//
// Invariants:
//   - Each request gets exactly one reply, in any order, or the connection is closed.
//   - A client cannot make the server allocate more than maxRequest bytes for one request, or hold
//     more than maxInFlightBytes of payload for one connection.
//   - A request outside the export's bounds never reaches the Device.
//   - When a write is passed to an AsyncWriter in pieces, all pieces are submitted in order and the
//     reply follows the completion of all of them, or the connection is closed.
//   - An exclusive export has one connection in the transmission phase. A new connection waits
//     until the Device has completed every request of the previous one, so a late request can never
//     overwrite a newer one.
package nbd
