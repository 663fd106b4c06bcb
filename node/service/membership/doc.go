// Package membership creates, joins, grows, shrinks and leaves the cluster, and configures its tiebreaker: a witness,
// fencing, a preferred node, or the third votes of a grown cluster. It also revokes and rotates the nodes' keys.
//
// Invariants:
//   - A node stores a change of the membership before it passes the change to its lease core.
//   - A pair's tiebreaker is not changed while the peer is unreachable, because it still has to decide where guests
//     may run.
package membership
