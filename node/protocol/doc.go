// Package protocol has the one number that says what another host, a witness or a second site can do.
//
// Invariants:
//   - A release works with its own protocol and with the one before. All that only the latter needs is in one file, which the
//     next release deletes.
//   - A peer that has not answered is Unknown, and passes every check.
//   - A peer that is too old gets no data. It still learns who may run a guest, where that is safe, because a peer that took
//     the refusal for a failure would take guests over.
package protocol
