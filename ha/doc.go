// Package ha implements the lease protocol that decides which node may run a guest, and so prevents
// split brain.
//
// A LeaseCore (one per node) and a Witness (one per cluster, optional) are state machines. They
// receive events with the local time and return actions:
//
//	actions := core.Step(now, event)
//
// Step is pure: it does no I/O, reads no clock and starts no goroutine, and the same inputs always
// produce the same actions in the same order. The caller drives the core from one goroutine and
// executes the actions in list order (see Action).
//
// The package must not know how anything is sent, stored, started or killed. It imports only the
// standard library.
//
// # Terms
//
// The voters are the two nodes and the witness. A guest's owner runs the guest, and its standby
// holds the replica. The arbiter is the tiebreaker whose vote the standby needs for a failover: the
// witness, a fencing device, or the node chosen in ModePreferredNode. An incarnation is one run of a voter's
// process, numbered by Boot. The window (LeaseTiming.LeaseExpiryWait) is how long a voter waits after
// acknowledging a lease before it treats the lease as expired.
//
// # Invariants
//
// The simulator (ha/sim) checks these invariants, and ha/DESIGN.md explains them:
//
//   - At most one node runs a guest at any instant.
//   - A guest's epoch only increases, and each epoch has one owner.
//   - A replica that lacks acknowledged writes is never promoted automatically.
//   - All state that a message reports is durable before the message is sent.
package ha
