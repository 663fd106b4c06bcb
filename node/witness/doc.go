// Package witness implements `vmctl witness run`, the lightweight tiebreaker that provides a
// cluster's third vote. It stores the epochs and leases of any number of clusters and never runs
// guests.
//
// The package connects ha.Witness to the network and to the store. It must not make decisions
// itself; package ha does.
//
// Invariants:
//   - A vote is durable before the message that carries it is sent.
//   - A witness that lost its state directory comes back with a new ID, so that no cluster mistakes
//     its empty state for that of the old witness.
//   - A cluster is served only after it has enrolled with a token issued by this witness, and each
//     token is valid once.
package witness
