package api

import "context"

// ReplicaBackupOptions holds the parameters for backing up a guest from its replica. The node that runs
// the guest sends them to its partner, which either snapshots the replica or copies such a snapshot to
// a backup target.
type ReplicaBackupOptions struct {
	// Snapshot is the ID of an existing snapshot to copy to the backup target that the field Place
	// names. If Snapshot is empty, a new snapshot is taken.
	Snapshot string `json:"snapshot,omitempty"`
	Place    string `json:"place,omitempty"`

	Name        string `json:"name,omitempty"` // name of the new snapshot
	Description string `json:"description,omitempty"`
	NoMemory    bool   `json:"no_memory,omitempty"`
	After       Time   `json:"after,omitzero"` // the replica's checkpoint must not be older than this, by the requesting node's clock
}

// ReplicaBackupProgress is the progress or result of backing up a guest from its replica; see ReplicaBackupOptions.
type ReplicaBackupProgress struct {
	BackupProgress
	// Lacks says why nothing was copied: LacksSnapshot, LacksPlace or LacksRoom. Reason gives the
	// details. These cases are not reported as errors, because the requesting node handles each,
	// for example by copying the snapshot itself.
	Lacks  string `json:"lacks,omitempty"`
	Reason string `json:"reason,omitempty"`
}

// Values of ReplicaBackupProgress.Lacks.
const (
	LacksSnapshot = "snapshot" // the snapshot no longer exists
	LacksPlace    = "place"    // the target is unreachable from the replica's node
	LacksRoom     = "room"     // the target is full
)

// KeepReplica asks the node that holds a guest's replica to snapshot the replica or to copy a
// snapshot to a target. It reports progress like BackupClient.Run.
func (c BackupClient) KeepReplica(
	ctx context.Context, guestName string, options ReplicaBackupOptions, onProgress func(ReplicaBackupProgress) error,
) (last ReplicaBackupProgress, err error) {
	path, err := resourcePath("backup/replicas", guestName, "")
	if err != nil {
		return last, err
	}
	last, err = streamCall(ctx, c.Client, path, "back up the replica of "+guestName, options, onProgress)
	if err == nil && last.Lacks == "" {
		_, err = requireBackupDone(last.BackupProgress, nil)
	}
	return last, err
}

func (b *Backend) backUpReplica(r request, options ReplicaBackupOptions, onProgress func(ReplicaBackupProgress)) (ReplicaBackupProgress, error) {
	return b.Runner.KeepReplica(r.Context(), r.guest(), options, onProgress)
}
