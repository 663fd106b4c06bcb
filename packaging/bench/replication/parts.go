package main

import "context"

// part is one table of the report: a test setup with its replication methods (arms) and loads.
type part struct {
	name, title, text string
	dir               *string // where the disks are
	open              func(ctx context.Context, dir string) (rig, error)
	arms              []string
	loads             []load
	baselines         []baseline
}

// baseline is a replication method with which a table compares the other methods.
type baseline struct{ arm, heading string }

const partBlocks = "blocks"

var (
	blockArms       = []string{armNone, armLocalMirror, armQEMUMirror, armProxied, armVmctl, armOtherBuild}
	guestArms       = []string{armNone, armQEMUMirror, armRestart, armResume}
	mirrorBaselines = []baseline{{armNone, "no replication"}, {armQEMUMirror, "QEMU's mirror"}}
)

var parts = []part{
	{partBlocks, "At the block layer, on tmpfs", blocksText, dir, newBlockRig, blockArms, []load{random1, random16, sequential, sequentialDepth4}, mirrorBaselines},
	{"guest", "In a guest, on tmpfs", guestText, dir, newGuestRig, guestArms, []load{random1, random16, sequential, sqliteLoad}, mirrorBaselines},
	{"blocks-drive", "At the block layer, on a drive", blocksDriveText, driveDir, newBlockRig, []string{armNone, armQEMUMirror, armVmctl, armOtherBuild}, []load{sequential}, mirrorBaselines},
	{"guest-drive", "In a guest, on a drive", guestDriveText, driveDir, newGuestRigWithRelease, append([]string{armReleaseRestart, armReleaseResume}, guestArms...),
		[]load{sequential, sqliteLoad}, append([]baseline{{armReleaseRestart, "release 0.3.0, restart"}}, mirrorBaselines...)},
	// The first load leaves all of the disk's data hot for the next two.
	{"activity-log", "The activity log, on a drive", activityLogText, driveDir, newBlockRig, []string{armWithoutLog, armWithLog},
		[]load{coldSequential, sequential, random1, coldRandom}, []baseline{{armWithoutLog, "no activity log"}}},
}

const head = `# Disk replication

This page shows the write overhead of disk replication. Everything runs on one machine with two CPUs. The relative cost of replication is
highest with disks in memory (tmpfs). Command: ` + "`make bench-replication`" + `.
Each round runs every replication method, in rotating order. Values are medians over the rounds,
and ratios compare samples from the same round.

- *not replicated*: the disk alone.
- *local mirror*: QEMU's write-blocking mirror to a second local file, without a network. This is the cost of a second write.
- *QEMU's mirror*: the same mirror to qemu-storage-daemon (NBD over unencrypted TCP), which has no undo log and cannot roll back to a checkpoint.
- *QEMU's mirror through a proxy*: the same, through a proxy that only forwards bytes. The proxy has no encryption, undo log or timeouts, so it shows
  the cost of an extra process in the data path, which vmctl also has.
- *vmctl*: the mirror to vmctl's replicator, and mutual TLS from there to the peer. The peer keeps the undo log and commits two rollback points per second.

Only vmctl forwards a guest's flush to the secondary's drive. See [replication-notes.md](replication-notes.md) for CPU profiles.
`

const blocksText = `qemu-storage-daemon runs QEMU's block layer with the block graph of a guest's disk (256 MiB). An NBD client on a Unix socket takes the place
of the disk device, and vmctl's primary and secondary run as separate processes. No guest CPU time is included. *CPU time* is
per write, summed over all these processes.
`

const guestText = `vmctl runs in two namespaces connected by a switch. A Linux guest (TCG, 128 MB, one vCPU) writes to its second disk with O_DIRECT and
O_DSYNC, so each operation is a write and a flush. sqlite is Debian's, with a write-ahead log and synchronous=FULL; a transaction inserts one
row and updates a random one of 20,000. *vmctl, restart* replicates only the disks. *vmctl, resume* also takes two checkpoints per second, and
the results include their pauses. Rates are measured by the host's clock, latencies by the guest's.
`

const blocksDriveText = `The images of both hosts are files on the same drive. The NBD client never flushes, so only vmctl's secondary waits for the drive.
`

const guestDriveText = `The images of both hosts are files on the same drive, and the guest flushes after each write. Release 0.3.0 and QEMU's mirror acknowledge
from the secondary's page cache, so that drive stores each write once while the guest waits; with vmctl it stores both copies.
`

const activityLogText = `The setup is the one at the block layer, with protection restart. Each round starts with an empty [activity log](../design/resync.md#the-activity-log).
The first load writes the disk's data once, so the next two loads write only to hot extents. The last load is the worst case: each write waits
for a synchronous write to the log.
`
