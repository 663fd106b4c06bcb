package api

import (
	"context"
	"net/http"
)

// ReplicaOptions say what the node that has a guest's replica does for the guest's owner: it keeps
// the guest as the replica has it, or copies to a place what it has kept.
type ReplicaOptions struct {
	// Snapshot is the ID of one that is there, which is copied to Place. Empty: one is made.
	Snapshot string `json:"snapshot,omitempty"`
	Place    string `json:"place,omitempty"`

	Name        string `json:"name,omitempty"` // of the snapshot that is made
	Description string `json:"description,omitempty"`
	NoMemory    bool   `json:"no_memory,omitempty"`
	After       Time   `json:"after,omitzero"` // an older instant will not do, by the owner's clock
}

// ReplicaWork is how far that is, or how it ended.
type ReplicaWork struct {
	BackupWork
	// Lacks is why nothing was copied, if the owner can do something about it: one of the words
	// below, and Reason says more.
	Lacks  string `json:"lacks,omitempty"`
	Reason string `json:"reason,omitempty"`
}

// What a copy to a place may lack.
const (
	LacksSnapshot = "snapshot" // it is not there any more
	LacksPlace    = "place"    // that cannot be reached from there
	LacksRoom     = "room"     // the place is full
)

// KeepReplica has the node that is asked do so; see BackupClient.Run.
func (c BackupClient) KeepReplica(ctx context.Context, vm string, options ReplicaOptions, each func(ReplicaWork) error) (last ReplicaWork, err error) {
	path, err := path("backup/replicas", vm, "")
	if err != nil {
		return last, err
	}
	last, err = carryOutAt(ctx, c.Client, path, "back up the replica of "+vm, options, each)
	if err == nil && last.Lacks == "" {
		_, err = backupOver(last.BackupWork, nil)
	}
	return last, err
}

func (b *Backend) replicaRoutes(mux *routes) {
	mux.HandleFunc("POST /v1/backup/replicas/{vm}", func(w http.ResponseWriter, r *http.Request) {
		var options ReplicaOptions
		if err := readJSON(r, &options); err != nil {
			b.fail(w, r, err)
			return
		}
		progress(b, w, r, func(tell func(ReplicaWork)) (ReplicaWork, error) {
			return b.Backups.KeepReplica(r.Context(), r.PathValue("vm"), options, tell)
		})
	})
}
