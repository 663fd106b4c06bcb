// Package node runs the vmctl agent on a host. It reads the configuration, opens the store, wires
// the other packages together, executes the decisions of package ha, and shuts everything down in
// reverse order. It also drains the node for maintenance or shutdown.
//
// The package defines goroutine ownership and the order of startup and shutdown. It must not decide
// which node may run a guest (package ha does) or know QEMU's interfaces (package vm does).
//
// Invariants:
//   - One goroutine drives the lease core, which is the state machine of the lease protocol
//     (ha.LeaseCore). Each guest has one reconcile goroutine.
//   - When the lease core asks to store a record, the record is durable before the core's next
//     actions are executed.
//   - A guest starts only under a lease, and only once unreplicated writes are allowed, that is,
//     once the replica is durably marked outdated.
//   - Run waits for every goroutine to exit before it returns. Guests keep running.
//
// # Systemd
//
// The systemd implementation of [ServiceManager] asks whether the host is shutting down, extends
// the stop timeout and stops the agent's own service. It must not know about guests or leases. If
// systemd is absent or cannot be queried, the host is assumed to stay up.
package node
