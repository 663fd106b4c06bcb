// Package backup copies guests to backup targets, and restores them from there. A backup is a snapshot that was copied
// to a target: a repository in a directory or an S3 bucket. The API and the stored records call a target a "place".
//
// [Targets] manages the targets and their plans, and finds the backups in them. [Runner] backs guests up. [Maintainer]
// checks, prunes and removes backups. [Restorer] and [InstantRestorer] restore them, and [Tester] proves that they boot.
// Two catalogs exist: [Catalog] is the cluster's replicated record of targets, plans and backup status, while the
// repository catalog is stored in each target and lists the backups that the target should contain.
//
// Invariants:
//   - Capturing a guest never waits for a target. A slow, full or unreachable target delays only the copy.
//   - A pending copy is recorded before it starts, and stays recorded until it is complete.
//   - Retention deletes nothing, and no space is freed, in a target with missing records or packs.
//   - In such a target, object lock is extended for the deleted files too.
//   - Retention deletes another cluster's backups only if the user names their origin.
//   - A target's record has a key before its repository does, and keeps the earlier keys.
//   - The keys and credentials of a target are sent to the cluster's other nodes and to nobody else.
package backup
