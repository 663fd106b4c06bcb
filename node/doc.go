// Package node runs the vmctl agent on a host. It reads and checks the configuration, opens the store, wires the other
// packages together, starts their goroutines, and shuts everything down in reverse order. It implements no operation.
//
// Invariants:
//   - One goroutine drives the lease core, which is the state machine of the lease protocol
//     (ha.LeaseCore). Each guest has one reconcile goroutine.
//   - When the lease core asks to store a record, the record is durable before the core's next
//     actions are executed.
//   - A guest starts only under a lease, and only once unreplicated writes are allowed, that is,
//     once the replica is durably marked outdated.
//   - Run waits for every goroutine to exit before it returns. Guests keep running.
package node
