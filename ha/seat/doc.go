// Package seat runs the two-node lease protocol of package ha on more than two hosts.
//
// Any two hosts that share a guest are a pair, with a lease core on each and a third vote elsewhere. A guest's
// membership in one pair is a seat. To move a replica to another host, the owner ends the seat and begins the next.
// Like package ha, this package is pure. DESIGN.md has the rules and their reasons.
package seat
