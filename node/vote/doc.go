// Package vote casts the third vote for the pairs of a grown cluster. Agents and witnesses both
// serve it, with one ha.Witness for each pair.
//
// Invariants:
//   - A vote is durable before it is sent.
//   - A seat is forgotten only when each host of its pair has retired it or is expelled, because a
//     voter grants a lease for any seat that it does not know.
//   - An expelled node never gets a vote again.
package vote
