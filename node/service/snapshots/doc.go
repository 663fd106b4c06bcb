// Package snapshots takes, lists, restores and clones the snapshots of guests. The data formats belong to packages
// snapshot and repository; this package decides what is captured, which nodes hold it and when it is deleted.
//
// [Stores] reads the snapshot stores of all nodes, copies the snapshots of protected guests to their partners, and
// deletes expired snapshots. [Service] takes, lists, verifies and removes snapshots. [Restorer] reverts a guest to a
// snapshot; package guest performs the final switch. [Cloner] creates a guest from a snapshot, or from a [Capture],
// which lets a copy read a guest without a snapshot in between. Packages backup and transfer capture and create guests
// through this package.
//
// Invariants:
//   - A guest keeps running until all data that a restore needs is on this node.
//   - Snapshots leave a reserve of free disk space for the guests.
//   - The removal of another node's copy is recorded first, and is repeated until that node has answered.
package snapshots
