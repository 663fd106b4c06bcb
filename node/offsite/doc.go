// Package offsite carries recovery points between two sites, and decides which of them may run a guest.
// docs/design/disaster-recovery.md describes both.
//
// A [Session] is one connection, on which either site can send. [Session.Send] sends the pages in which a point differs from what
// the other site has, and an [Inbox] stores them. A [Claim] is what a site knows about a guest's holder.
//
// Invariants:
//   - A point is acknowledged only when it is durable, and all its root hashes equal the sender's.
//   - No message deletes or replaces a point, and retention depends on nothing that the sender says.
//   - A generation has one holder, and a site never returns to a lower generation.
package offsite
