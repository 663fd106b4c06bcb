// Package pool maps the names of storage pools to directories, LVM thin pools and Ceph pools, and
// watches their free space and availability.
//
// Each host maps a name itself. A host keeps its files in a subdirectory with the node's name, so both
// hosts can use the same network share. That subdirectory holds a marker file with the pool's ID.
// In a shared pool, all hosts use the same files and the same marker.
//
// Invariants:
//   - A pool without its marker is unavailable. A share that is not mounted is therefore never taken
//     for an empty one, and nothing is created below its mount point.
//   - A disk in an unavailable pool never counts as deleted. Its deletion is stored, and carried out
//     when the same storage is back.
//   - A pool's move to another path takes effect with one write. The pool is then unavailable until no record or
//     link refers to its former path.
//   - No method waits for dead storage longer than its context or checkTimeout allows, unless the storage
//     dies while a disk is being deleted.
package pool
