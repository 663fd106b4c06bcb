// Package durable performs the file operations whose order determines what survives a power loss,
// such as those on a replica's disks, undo logs and record.
//
// It is a thin layer over the system calls that adds one hook. A test that sets FileSystem.BeforeChange sees
// every change before it is made, can simulate a crash at that point, and can derive from the
// unsynced changes what a power loss may leave. The package must not depend on what the files
// contain.
//
// # Invariants
//
//   - A change that BeforeChange rejects is not made, except that a torn write is half made.
//   - Sync makes a file's content durable, and SyncDir makes a directory's entries durable. Callers
//     rely on nothing else, in particular not on the order of unsynced changes.
package durable
