// Package backup does what users ask for of backups: it has guests kept in other places,
// and brings them back.
//
// A backup is a snapshot of this host that was copied to a place; package snapshot and its
// repository know how.
//
// Invariants:
//   - a place is never waited for while a guest is taken: one that is slow, full or away
//     delays the copy, and nothing else;
//   - a snapshot that is to be copied is on record before the copy begins, and until it is
//     complete;
//   - nothing is removed by retention or freed in a place that lacks records or packs;
//   - retention removes another cluster's backups only if its user names their origin;
//   - what opens a place is told to the other node, and to nobody else.
//
// # Snapshots (files snapshots*.go)
//
// This part does what users ask for of snapshots: it has guests taken, restored and
// cloned, and knows what is kept on this node.
//
// What a snapshot is made of is package snapshot's business; how a guest goes back to one
// is its own, in node/guest.
//
// Invariants:
//   - a guest runs on until all that it goes back to is here;
//   - snapshots leave room on the disk for the guests.
//
// # Exports (files exports*.go)
//
// This part has guests leave for another site in one file, and come in from one.
//
// What a file is made of is snapshot/archive's business; what a guest becomes on this node
// that of package snapshots.
//
// Invariants:
//   - a guest that is exported runs on, and a file that has its name is complete;
//   - nothing here is changed by an import that fails.
package backup
