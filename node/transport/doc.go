// Package transport provides mutual-TLS connections between the nodes of a cluster and to a witness.
// It also checks addresses, creates the identities of nodes and witnesses, and implements joining
// and enrolment with a one-time token.
//
// The package knows about certificates, tokens and connections. It must not know about guests,
// leases or the database: callbacks decide who may join and what a connection carries.
//
// Invariants:
//   - A client without a member's key can only join or enrol, and each of these requires its own secret. The
//     CA's signature stands in only for a key that is not pinned yet.
//   - Certificate validity never depends on the wall clock, because edge hosts may boot in 1970 and
//     must still connect. A node that has left is excluded by membership, not by expiry.
//   - A connection has a single purpose, named in its handshake.
package transport
