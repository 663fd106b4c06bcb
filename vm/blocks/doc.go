// Package blocks knows what QEMU calls the parts of a guest's disks, and has a disk of a
// running guest move to another file.
//
//	device -> top (raw) -> [activity log filter] -> low (raw) -> d (raw|qcow2) -> f (the file)
//
// The top node stays, with the mirror that it has; what is below low is exchanged. So a
// guest is protected all the time: the disk's content does not change.
//
// It must not know of guests or their directories: it gets a disk's number and paths.
//
// Invariants:
//   - A disk has its first nodes below the top one, or its second ones; both only while it
//     moves. So names are free for the next move, and an agent that finds a running QEMU
//     finds them.
//   - After Finish both files have the same content, durably, until the guest goes on.
//   - Settle goes on from wherever a move was cut off. Only what the caller has on record
//     says to which file, and only a guest that stands still gets another one.
package blocks
