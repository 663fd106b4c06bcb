// Package store persists the state of a node or witness in one file, as typed tables and
// append-only logs of msgpack records on top of bbolt.
//
// The package knows no domain types and must not import any other vmctl package. Other packages
// declare their tables and logs as values (NewTable, NewLog) and define what keys and records mean.
//
// # Invariants
//
//   - Only one process has the file open; a second gets ErrLocked.
//   - If Update returns nil, the change survives SIGKILL and power loss. If it returns an error,
//     nothing was stored. The one exception is ErrUncertain, after which the DB rejects writes
//     until it is reopened.
//   - A revision is issued once in the life of the file, across all tables, deletes and restarts.
//     The same holds for sequence numbers within a Log.
//   - A row's epoch never decreases until the row is deleted.
//   - A checksum binds each record to its table and key. A damaged or misplaced record yields
//     ErrCorrupt for that key, never a wrong value.
//   - Open validates the file with a reader that cannot crash (see verify) before bbolt, which
//     trusts what it maps, touches it.
//   - A file with a newer schema is rejected and left byte for byte unchanged.
//   - Each migration runs once and in order, whenever the power fails.
//
// # Transactions
//
// One Update runs at a time, concurrently with any number of Views. Nesting one inside the other on
// the same goroutine can deadlock. Keep Views short, because pages freed while a View is open
// cannot be reused.
//
// # Restoring a backup
//
// To restore, stop the process and copy the backup into place. This also rolls back revisions,
// sequence numbers and epochs, so the operator must first fence by other means.
package store
