// Package backup runs the snapshot, backup, restore, export and import jobs of a node. The data
// formats belong to packages snapshot and repository; this package decides what is captured, where
// it is copied and when it is deleted.
//
// # Snapshots
//
// [SnapshotManager] takes, restores and clones snapshots, and lists those of both nodes. Package
// guest performs the final switch of a guest to a restored snapshot.
//
// Invariants:
//   - A guest keeps running until all data that a restore needs is on this node.
//   - Snapshots leave a reserve of free disk space for the guests.
//
// # Backups
//
// A backup is a snapshot that was copied to a backup target: a repository in a directory or an S3
// bucket. The CLI, the API and the stored records call a target a "place". [Manager] creates,
// prunes, tests and restores backups. Two catalogs exist: [Catalog] is the cluster's replicated
// record of targets, plans and backup status, while the repository catalog is stored in each target
// and lists the backups that the target should contain.
//
// Invariants:
//   - Capturing a guest never waits for a target. A slow, full or unreachable target delays only
//     the copy.
//   - A pending copy is recorded before it starts, and stays recorded until it is complete.
//   - Retention deletes nothing, and no space is freed, in a target with missing records or packs.
//   - Retention deletes another cluster's backups only if the user names their origin.
//   - The keys and credentials of a target are sent to the peer and to nobody else.
//
// # Export and import
//
// [ImportExporter] writes a guest to a single file for use at another site, and creates guests from
// such files, from other hypervisors' formats (V2V) and from running machines (P2V). Packages
// repository and convert implement the file formats.
//
// Invariants:
//   - An exported guest keeps running, and an export file has its final name only when complete.
//   - A failed import changes nothing on this node.
package backup
