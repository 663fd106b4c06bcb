// Package vote casts the third vote of pairs, with one ha.Witness for each pair. An agent votes for
// the pairs of its grown cluster. A witness does the same for any number of grown clusters, and also
// votes for clusters that are a single pair. All votes take the same path: a link receives a message,
// the cluster checks its limits and steps the state machine, the writer stores the changes, and the
// link sends the replies.
//
// The package connects ha.Witness to the network and to the store. Package ha makes the decisions.
//
// Invariants:
//   - A vote is durable before it is sent.
//   - A pair's state machine is created once for each start of the voter. It grants no failover until
//     every lease from before that start has expired.
//   - A seat is forgotten only when each host of its pair has retired it or is expelled, because a
//     voter grants a lease for any seat that it does not know.
//   - For the same reason, a sweep deletes a record of a single pair only when both its nodes have released it.
//   - An expelled host never gets a vote again, even if another host takes its name.
//   - A cluster that waits for the disk does not delay another cluster's renewals that need no write.
package vote
