// Package history stores what must outlive a host: the audit events, and the facts from which package availability computes a report.
//
// Each host has one Archive, a log of immutable entries with those of all hosts. An entry belongs to the stream of the host and boot
// that has written it. Hosts copy each other's logs in order, and skip the entries that they have.
//
// Invariants:
//   - An entry is copied only after all that its writer had at the time. So a watch never claims more than the changes before it tell.
//   - Entries leave by age. Beyond MaxBytes, only the topics with the most entries on a day lose some, so what repeats
//     displaces nothing but itself.
//   - A clock that is far ahead does not expire the history at once, and one that has fallen behind does not make new entries old.
//   - The file is apart from the agent's database. Its size and its failures never delay a lease.
package history
