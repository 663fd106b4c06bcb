// Package snapshot stores and restores point-in-time captures of a guest (memory, device state,
// disks and boot files) in a deduplicating block repository.
//
// The package defines a snapshot's contents, name and ancestry. It must not know how a guest is
// stopped or started, or who may do so: callers pass in the sources to read and the files to write.
//
// Invariants:
//   - No snapshot depends on another, so any snapshot can be removed.
//   - A snapshot contains everything that a bare host needs to start the guest: spec, disks and
//     boot files.
package snapshot
