package api

import (
	"context"
	"net/http"

	"vmctl/snapshot/schedule"
)

// BackupPlace is where backups are kept.
type BackupPlace struct {
	Name   string `json:"name"`
	URL    string `json:"url"`
	Sealed bool   `json:"sealed"`
	// New: the repository was just made. Key is shown then, and never again.
	New bool   `json:"new,omitempty"`
	Key string `json:"key,omitempty"`
	// Reason is why the place cannot be used at present; empty: it can.
	Reason   string   `json:"reason,omitempty"`
	ReadOnly bool     `json:"read_only,omitempty"` // backups can be restored, and none made
	Backups  int      `json:"backups"`             // that are there; not known while there is a reason
	Warnings []string `json:"warnings,omitempty"`
	// LeftBytes is what it can still take; left out if nobody knows. LimitBytes is its user's bound.
	LeftBytes  *int64 `json:"left_bytes,omitempty"`
	LimitBytes int64  `json:"limit_bytes,omitempty"`

	Plans []BackupPlan `json:"plans,omitempty"`
}

// BackupPlan says when guests are backed up to a place by themselves, and how many of their
// backups stay.
type BackupPlan struct {
	VM       string     `json:"vm"`       // empty: all guests that have no plan of their own there
	Schedule string     `json:"schedule"` // empty: by hand
	Keep     BackupKeep `json:"keep"`
	NoMemory bool       `json:"no_memory,omitempty"`
	Quiesce  bool       `json:"quiesce,omitempty"` // where the guest's agent answers
	Off      bool       `json:"off,omitempty"`     // in a request: there is to be none
}

// BackupKeep says how many backups of a guest stay: the last ones, and the last one of each of
// the last hours, days, weeks, months and years. -1 is no bound. Without any all stay.
type BackupKeep = schedule.Policy

// MostCA is the limit on the size of a bucket's CA certificates, which both nodes store.
const MostCA = 64 << 10

// BackupPlaceOptions are what is needed to use a place. Keys are never told again.
type BackupPlaceOptions struct {
	Name      string `json:"name"`
	URL       string `json:"url"`           // dir:PATH or s3:URL
	Key       string `json:"key,omitempty"` // empty: a new repository gets a new one
	AccessKey string `json:"access_key,omitempty"`
	SecretKey string `json:"secret_key,omitempty"`
	Region    string `json:"region,omitempty"`

	SessionToken string `json:"session_token,omitempty"` // of a temporary access key
	CA           string `json:"ca,omitempty"`            // certificates in PEM, up to MostCA bytes, that are trusted besides the host's

	LimitBytes int64 `json:"limit_bytes,omitempty"` // that backups may take there; 0: no bound
}

// Backup is a guest as it was at one instant, kept in a place.
type Backup struct {
	VM          string `json:"vm"` // name of the guest then
	UUID        string `json:"uuid"`
	ID          string `json:"id"`
	Place       string `json:"place"`
	Node        string `json:"node"` // that took it
	Time        Time   `json:"time"`
	Description string `json:"description"`
	State       string `json:"state"`    // of the guest then
	Memory      bool   `json:"memory"`   // it goes on where it was; else it boots
	Quiesced    bool   `json:"quiesced"` // its file systems were frozen for it
	Bytes       int64  `json:"bytes"`    // of its content
	// StoredBytes is what it has added to the place.
	StoredBytes int64          `json:"stored_bytes"`
	Disks       []SnapshotDisk `json:"disks"`

	// Origin is the name of the cluster that wrote it, or of the node if that was in none. Origin and
	// OriginID are "unknown" for a foreign backup of a version that recorded no origin.
	Origin   string `json:"origin"`
	OriginID string `json:"origin_id"`
	Foreign  bool   `json:"foreign"` // another cluster wrote it
}

// BackupList is what is in the places that can be reached. Away says of the others why not.
type BackupList struct {
	Backups []Backup          `json:"backups"`
	Away    map[string]string `json:"away,omitempty"`

	Warnings []string `json:"warnings,omitempty"` // about backups that are missing
}

// BackupWork is how far something done with a backup is, or how it ended. The phases are
// those of a SnapshotWork, and BackupCopying.
type BackupWork struct {
	SnapshotWork
	Place  string  `json:"place"`
	Backup *Backup `json:"backup,omitempty"` // that there is at the end, or that was used

	Check  *BackupCheck  `json:"check,omitempty"`
	Pruned *BackupPruned `json:"pruned,omitempty"`
	Trial  *BackupTrial  `json:"trial,omitempty"`
}

// BackupTestOptions say which backup is started, and what shows that it works.
type BackupTestOptions struct {
	ID    string `json:"id,omitempty"`    // as in BackupRestoreOptions
	Place string `json:"place,omitempty"` // the same

	Origin string `json:"origin,omitempty"` // the same
	// Console is what the guest writes there when it is up; empty: "login:". The answer of its
	// guest agent will do, too.
	Console        string  `json:"console,omitempty"`
	TimeoutSeconds float64 `json:"timeout_seconds,omitempty"` // 0: 10 minutes
	Force          bool    `json:"force,omitempty"`           // skip the checks of memory and disk space
}

// BackupCheck is what a check of a place has found.
type BackupCheck struct {
	Backups   int      `json:"backups"`
	ReadBytes int64    `json:"read_bytes"`
	Damaged   int      `json:"damaged"` // blocks
	Healed    int      `json:"healed"`  // of them
	Broken    []string `json:"broken"`  // backups that cannot be read whole, and what of them
	// ReadOnly: the place takes nothing, so nothing was healed.
	ReadOnly bool `json:"read_only,omitempty"`
	// Incomplete: the place lacks records or packs, and is not pruned until they are back or their loss is
	// accepted.
	Incomplete bool     `json:"incomplete,omitempty"`
	Accepted   []string `json:"accepted,omitempty"` // the losses that this check has accepted
	Warnings   []string `json:"warnings,omitempty"`
}

// BackupPruned is what was removed from a place.
type BackupPruned struct {
	Removed []Backup `json:"removed"`
	Kept    int      `json:"kept"`
	// OtherOrigins is how many of the kept backups were left alone because of their origin.
	OtherOrigins int `json:"other_origins,omitempty"`
	// FreedBytes are free now, WaitingBytes later: somebody writes there.
	FreedBytes   int64 `json:"freed_bytes"`
	WaitingBytes int64 `json:"waiting_bytes"`
}

// BackupCheckOptions say how much is read.
type BackupCheckOptions struct {
	ReadData bool `json:"read_data"` // all, not only what is needed to know that everything is there
	// AcceptLoss gives up the records and packs that are missing, so that the place can be pruned again.
	AcceptLoss bool `json:"accept_loss,omitempty"`
}

// BackupPruneOptions say what stays.
type BackupPruneOptions struct {
	VM     string     `json:"vm,omitempty"` // empty: of all guests
	Keep   BackupKeep `json:"keep"`         // empty: as the plans say
	DryRun bool       `json:"dry_run,omitempty"`
	// Origin is the name or ID of the origin whose backups are pruned, or "all". Empty: this cluster.
	Origin string `json:"origin,omitempty"`
}

// BackupCopying: the guest is kept on its host, and is brought to the place or from there.
const BackupCopying = "copying"

// BackupPruning: what is not to stay is removed from a place.
const BackupPruning = "pruning"

// GuestBackup is what is known of a guest's backups without a look at the places.
type GuestBackup struct {
	Place      string   `json:"place"` // that has the newest; empty: there is none
	Time       *Time    `json:"time"`  // of the guest in it
	AgeSeconds *float64 `json:"age_seconds"`
	// Waiting are the places that a backup is still to be copied to.
	Waiting []string `json:"waiting,omitempty"`
	// Tried is the newest backup that was started to see whether it works; null: none was.
	Tried *BackupTrial `json:"tried"`
	// Unscheduled: the guest was restored from another cluster's backup, and has no schedule here.
	Unscheduled bool `json:"unscheduled,omitempty"`
}

// BackupTrial is a backup that was started to see whether it works.
type BackupTrial struct {
	ID    string `json:"id"`
	Place string `json:"place"`
	Made  Time   `json:"made"` // when the guest was as the backup has it
	Time  Time   `json:"time"`
	// Seconds from the start to the first word.
	Seconds float64 `json:"seconds"`
	Failed  string  `json:"failed,omitempty"` // why it does not work; empty: it does
}

// BackupOptions say how a backup is made.
type BackupOptions struct {
	Place       string `json:"place"`
	Description string `json:"description,omitempty"`
	NoMemory    bool   `json:"no_memory,omitempty"`
	Quiesce     bool   `json:"quiesce,omitempty"` // have the guest's agent freeze its file systems meanwhile
}

// BackupRemoveOptions say which backup of an ID is removed.
type BackupRemoveOptions struct {
	Place string // that has it; empty: the only one
	Force bool   // remove the last good one, too
}

// BackupRestoreOptions say what is made of a backup.
type BackupRestoreOptions struct {
	ID    string `json:"id,omitempty"`    // of it, or how that begins; empty: the newest
	Place string `json:"place,omitempty"` // empty: any
	As    string `json:"as,omitempty"`    // name of a new guest that is made of it; empty: it is the old one
	Start bool   `json:"start,omitempty"` // start the guest, whatever it did then

	// Origin is the name or ID of the origin whose backup is taken. Empty: this cluster, or the only origin.
	Origin string `json:"origin,omitempty"`

	// Instant starts the guest at once. What its disks lack is read from the backup meanwhile.
	Instant bool `json:"instant,omitempty"`

	DiscardCurrent bool `json:"discard_current,omitempty"` // keep no snapshot of the guest as it is
	NoMemory       bool `json:"no_memory,omitempty"`       // boot it
	Force          bool `json:"force,omitempty"`           // skip the checks of disk space and failover capacity
}

// BackupKeeper keeps guests in other places. tell hears the progress and may be called often.
type BackupKeeper interface {
	AddPlace(ctx context.Context, options BackupPlaceOptions) (BackupPlace, error)
	Places(ctx context.Context) ([]BackupPlace, error)
	// RemovePlace has the nodes forget a place. What is there stays.
	RemovePlace(ctx context.Context, name string) error

	// Backups lists those of a guest, or of all guests if vm is empty.
	Backups(ctx context.Context, vm string) (BackupList, error)
	Backup(ctx context.Context, vm string, options BackupOptions, tell func(BackupWork)) (BackupWork, error)
	// KeepReplica is for the owner of a guest that has its replica on this node.
	KeepReplica(ctx context.Context, vm string, options ReplicaOptions, tell func(ReplicaWork)) (ReplicaWork, error)
	RestoreBackup(ctx context.Context, vm string, options BackupRestoreOptions, tell func(BackupWork)) (BackupWork, error)

	// RemoveBackup removes one, and gives what it was.
	RemoveBackup(ctx context.Context, vm, id string, options BackupRemoveOptions) (Backup, error)

	// TestBackup starts one on this node, without a network, and removes it.
	TestBackup(ctx context.Context, vm string, options BackupTestOptions, tell func(BackupWork)) (BackupWork, error)

	// PlanBackups sets when guests are backed up to a place by themselves.
	PlanBackups(ctx context.Context, place string, plan BackupPlan) (BackupPlan, error)
	CheckPlace(ctx context.Context, place string, options BackupCheckOptions, tell func(BackupWork)) (BackupWork, error)
	PrunePlace(ctx context.Context, place string, options BackupPruneOptions, tell func(BackupWork)) (BackupWork, error)
}

func (b *Backend) backupRoutes(mux *routes) {
	b.replicaRoutes(mux)
	mux.HandleFunc("GET /v1/backup/places", reply(b, func(r *http.Request) (any, error) { return b.Backups.Places(r.Context()) }))
	mux.HandleFunc("POST /v1/backup/places", reply(b, func(r *http.Request) (any, error) {
		var options BackupPlaceOptions
		if err := readJSON(r, &options); err != nil {
			return nil, err
		}
		return b.Backups.AddPlace(r.Context(), options)
	}))
	mux.HandleFunc("DELETE /v1/backup/places/{place}", reply(b, func(r *http.Request) (any, error) {
		return nil, b.Backups.RemovePlace(r.Context(), r.PathValue("place"))
	}))
	mux.HandleFunc("POST /v1/backup/backups/{vm}/test", backupWork(b, "vm", b.Backups.TestBackup))
	mux.HandleFunc("DELETE /v1/backup/backups/{vm}/{backup}", reply(b, func(r *http.Request) (any, error) {
		options := BackupRemoveOptions{Place: r.URL.Query().Get("place"), Force: forced(r)}
		return b.Backups.RemoveBackup(r.Context(), r.PathValue("vm"), r.PathValue("backup"), options)
	}))
	mux.HandleFunc("PUT /v1/backup/places/{place}/plan", reply(b, func(r *http.Request) (any, error) {
		var plan BackupPlan
		if err := readJSON(r, &plan); err != nil {
			return nil, err
		}
		return b.Backups.PlanBackups(r.Context(), r.PathValue("place"), plan)
	}))
	mux.HandleFunc("POST /v1/backup/places/{place}/check", backupWork(b, "place", b.Backups.CheckPlace))
	mux.HandleFunc("POST /v1/backup/places/{place}/prune", backupWork(b, "place", b.Backups.PrunePlace))
	mux.HandleFunc("GET /v1/backup/backups", reply(b, func(r *http.Request) (any, error) {
		return b.Backups.Backups(r.Context(), r.URL.Query().Get("vm"))
	}))
	mux.HandleFunc("POST /v1/vms/{vm}/backup", b.atOwner(backupWork(b, "vm", b.Backups.Backup)))
	mux.HandleFunc("POST /v1/vms/{vm}/restore-backup", b.atOwner(backupWork(b, "vm", b.Backups.RestoreBackup)))
	mux.HandleFunc("POST /v1/backup/backups/{vm}/clone", backupWork(b, "vm", b.Backups.RestoreBackup)) // its owner may be gone
}

// backupWork carries out what has options and tells its progress. of is what the path names.
func backupWork[T any](b *Backend, of string, do func(context.Context, string, T, func(BackupWork)) (BackupWork, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var options T
		if err := readJSON(r, &options); err != nil {
			b.fail(w, r, err)
			return
		}
		progress(b, w, r, func(tell func(BackupWork)) (BackupWork, error) {
			return do(r.Context(), r.PathValue(of), options, tell)
		})
	}
}
