package api

import "vmctl/snapshot/schedule"

// BackupTarget describes a backup target: a directory or S3 bucket that holds a backup repository.
type BackupTarget struct {
	Name   string `json:"name"`
	URL    string `json:"url"`
	Sealed bool   `json:"sealed"`
	// Region and CA are those that a bucket was added with.
	Region string `json:"region,omitempty"`
	CA     string `json:"ca,omitempty"`
	// EarlierKey is set if the repository has one of the target's earlier keys, as a rotated disk can.
	EarlierKey bool `json:"earlier_key,omitempty"`
	// New is set if the target's repository was just created. Only then does the response include
	// Key, the repository's encryption key.
	New bool   `json:"new,omitempty"`
	Key string `json:"key,omitempty"`
	// NewCredentials is set in the response to a dry run if the target has other credentials, another region or another CA now.
	NewCredentials bool `json:"new_credentials,omitempty"`
	// Reason explains why the target is unavailable. It is empty if the target is usable.
	Reason   string   `json:"reason,omitempty"`
	ReadOnly bool     `json:"read_only,omitempty"` // backups can be restored but not created
	Backups  int      `json:"backups"`             // number of backups; unknown while the target is unavailable
	Warnings []string `json:"warnings,omitempty"`
	// LeftBytes is the target's free space, omitted if unknown. LimitBytes is the quota that the
	// user has set.
	LeftBytes  *int64 `json:"left_bytes,omitempty"`
	LimitBytes int64  `json:"limit_bytes,omitempty"`
	// LockSeconds is the period of the target's object lock. LockedUntil is omitted until all its backups have been locked.
	LockSeconds float64 `json:"lock_seconds,omitempty"`
	LockedUntil *Time   `json:"locked_until,omitempty"`

	Plans []BackupPlan `json:"plans,omitempty"`
	// NextRuns has the next times of each schedule in Plans, by its text.
	NextRuns map[string][]Time `json:"next_runs,omitempty"`
}

// BackupPlan is the backup schedule and retention policy for a target.
type BackupPlan struct {
	VM       string          `json:"vm"`       // empty means all guests without their own plan on this target
	Schedule string          `json:"schedule"` // empty means manual backups only
	Keep     BackupRetention `json:"keep"`
	NoMemory bool            `json:"no_memory,omitempty"`
	Quiesce  *bool           `json:"quiesce,omitempty"` // as in BackupOptions, but a freeze that fails never fails the backup
	Off      bool            `json:"off,omitempty"`     // in a request, removes the plan
	// RemovedVM is the last name of a guest that has been removed, if known. VM is then its UUID.
	RemovedVM string `json:"removed_vm,omitempty"`
	// WasOff is set in the response to Off if there was no plan to remove.
	WasOff bool `json:"was_off,omitempty"`
	// NextRuns is set in the response to a new schedule.
	NextRuns *[]Time `json:"next_runs,omitempty"`
	// IfAbsent, in a request, refuses to replace a plan.
	IfAbsent bool `json:"if_absent,omitempty"`
	// IfUnchanged, in a request, refuses the change unless the plan in force, which may be that for all guests, has these settings.
	IfUnchanged *BackupPlanSettings `json:"if_unchanged,omitempty"`
	// Warning is set in a response if the change may not do what its author expects.
	Warning string `json:"warning,omitempty"`
}

// BackupPlanSettings is what a plan says. The zero value stands for no plan.
type BackupPlanSettings struct {
	Schedule string          `json:"schedule"`
	Keep     BackupRetention `json:"keep"`
	NoMemory bool            `json:"no_memory,omitempty"`
	Quiesce  *bool           `json:"quiesce,omitempty"`
}

// BackupRetention is a retention policy: how many of a guest's latest, hourly, daily, weekly, monthly
// and yearly backups are retained. A count of -1 means unlimited. An empty policy retains all
// backups.
type BackupRetention = schedule.Policy

// MostCA is the maximum size in bytes of the CA certificates for an S3 backup target. All nodes
// store the certificates.
const MostCA = 64 << 10

// BackupTargetOptions holds the location and credentials of a backup target. The API never returns
// the credentials.
type BackupTargetOptions struct {
	Name      string `json:"name"`
	URL       string `json:"url"`           // dir:PATH, s3:URL, or s3:URL?as-of=TIME with a time in RFC 3339
	Key       string `json:"key,omitempty"` // encryption key; if empty, one is generated for a new repository
	AccessKey string `json:"access_key,omitempty"`
	SecretKey string `json:"secret_key,omitempty"`
	Region    string `json:"region,omitempty"`

	SessionToken string `json:"session_token,omitempty"` // S3 session token, needed with a temporary access key
	CA           string `json:"ca,omitempty"`            // PEM certificates trusted in addition to the host's; at most MostCA bytes

	// LockSeconds is how long S3 object lock protects the backups ahead. 0 ends the renewal, and nil keeps the target's period.
	LockSeconds *float64 `json:"lock_seconds,omitempty"`

	LimitBytes int64 `json:"limit_bytes,omitempty"` // quota for backups on the target; 0 means unlimited
	DryRun     bool  `json:"dry_run,omitempty"`     // check the location and the key, and change nothing
	IfAbsent   bool  `json:"if_absent,omitempty"`   // refuse to change a target that exists
	Force      bool  `json:"-"`                     // accept a directory in memory; see Client.Force
}

// Backup describes a point-in-time copy of a guest on a backup target.
type Backup struct {
	VM          string `json:"vm"` // guest name at the time of the backup
	UUID        string `json:"uuid"`
	ID          string `json:"id"`
	Place       string `json:"place"`
	Node        string `json:"node"` // node that took the backup
	Time        Time   `json:"time"`
	Description string `json:"description"`
	State       string `json:"state"`    // guest state at the time of the backup
	Memory      bool   `json:"memory"`   // includes RAM, so a restore resumes instead of booting
	Quiesced    bool   `json:"quiesced"` // the guest's file systems were frozen
	Bytes       int64  `json:"bytes"`    // logical size
	// StoredBytes is the amount of data that this backup added to the target.
	StoredBytes int64          `json:"stored_bytes"`
	Disks       []SnapshotDisk `json:"disks"`

	// Origin names the cluster that wrote the backup, or the node if it was standalone. If another
	// cluster's backup does not record that, Origin and OriginID are "unknown".
	Origin   string `json:"origin"`
	OriginID string `json:"origin_id"`
	Foreign  bool   `json:"foreign"` // written by another cluster

	Suspect bool `json:"suspect,omitempty"` // read from a replica that was later found to differ, so it may be damaged
}

// BackupList holds the backups on all reachable targets. Its field Away maps the name of each
// unreachable target to the reason.
type BackupList struct {
	Backups []Backup          `json:"backups"`
	Away    map[string]string `json:"away,omitempty"`

	Warnings []string `json:"warnings,omitempty"` // warnings about missing and suspect backups
	Places   []string `json:"places,omitempty"`   // the names of the targets that are not read-only
}

// BackupProgress is the progress or result of a backup operation. Its Phase is one of the phases of a
// snapshot operation, or BackupCopying or BackupPruning.
type BackupProgress struct {
	SnapshotProgress
	Place  string  `json:"place"`
	Backup *Backup `json:"backup,omitempty"` // the backup that was created or used

	Check  *BackupCheck       `json:"check,omitempty"`
	Pruned *BackupPruneResult `json:"pruned,omitempty"`
	Trial  *RestoreTestResult `json:"trial,omitempty"`
}

// BackupTestOptions selects the backup for a restore test and defines when the test passes.
type BackupTestOptions struct {
	ID    string `json:"id,omitempty"`    // backup ID or a prefix of it; empty means the newest
	Place string `json:"place,omitempty"` // name of the backup target; empty means any

	Origin string `json:"origin,omitempty"` // name or ID of the cluster that wrote the backup; empty prefers this cluster
	// Console is the console output that shows that the guest is up; the default is "login:". A
	// response from the guest agent also passes the test.
	Console        string  `json:"console,omitempty"`
	TimeoutSeconds float64 `json:"timeout_seconds,omitempty"` // 0 means 10 minutes
	Force          bool    `json:"force,omitempty"`           // skip the checks of memory and disk space

	// AllowUnencrypted lets the data of a guest from encrypted storage go to unencrypted storage of this host.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`
}

// BackupCheck is the result of an integrity check of a backup target.
type BackupCheck struct {
	Backups   int      `json:"backups"`
	ReadBytes int64    `json:"read_bytes"`
	Damaged   int      `json:"damaged"` // number of damaged blocks
	Healed    int      `json:"healed"`  // number of damaged blocks that were repaired
	Broken    []string `json:"broken"`  // backups that are not fully readable, with the affected parts
	// ReadOnly is set if the target rejects writes, so nothing was repaired.
	ReadOnly bool `json:"read_only,omitempty"`
	// Incomplete is set if files are missing from the target's repository. The target is then not
	// pruned until the user restores the files, or gives them up with
	// BackupCheckOptions.AcceptLoss.
	Incomplete bool     `json:"incomplete,omitempty"`
	Accepted   []string `json:"accepted,omitempty"` // missing files that this check gave up as lost; see AcceptLoss
	Warnings   []string `json:"warnings,omitempty"`
}

// BackupPruneResult is the result of pruning a backup target.
type BackupPruneResult struct {
	Removed []Backup `json:"removed"`
	Kept    int      `json:"kept"`
	// OtherOrigins is the number of backups that were skipped because they come from other
	// clusters. A prune applies only to the cluster in BackupPruneOptions.Origin.
	OtherOrigins int `json:"other_origins,omitempty"`
	// FreedBytes is the space that was freed. WaitingBytes will be freed later, because another
	// writer is using the target.
	FreedBytes   int64 `json:"freed_bytes"`
	WaitingBytes int64 `json:"waiting_bytes"`
	// LockedBytes will be freed when their object lock has ended.
	LockedBytes int64 `json:"locked_bytes,omitempty"`
}

// BackupCheckOptions holds the parameters of an integrity check.
type BackupCheckOptions struct {
	ReadData bool `json:"read_data"` // read all data instead of only checking that it exists
	// AcceptLoss gives up the repository's missing backup records and pack files as lost, so that
	// the target can be pruned again.
	AcceptLoss bool `json:"accept_loss,omitempty"`
}

// BackupPruneOptions selects the backups to prune and the retention policy.
type BackupPruneOptions struct {
	VM     string          `json:"vm,omitempty"` // empty means all guests
	Keep   BackupRetention `json:"keep"`         // retention policy; if empty, each guest's BackupPlan supplies it
	DryRun bool            `json:"dry_run,omitempty"`
	// Origin is the name or ID of the cluster whose backups are pruned, or "all". The default is
	// this cluster.
	Origin string `json:"origin,omitempty"`
}

// BackupCopying is the phase that transfers data between the host's snapshot store and the backup
// target.
const BackupCopying = "copying"

// BackupPruning is the phase that removes expired backups from a target.
const BackupPruning = "pruning"

// GuestBackup is a guest's backup status as recorded locally, without contacting any target.
type GuestBackup struct {
	Place      string   `json:"place"` // target with the newest backup; empty if there is none
	Time       *Time    `json:"time"`  // capture time of the newest backup
	AgeSeconds *float64 `json:"age_seconds"`
	// Waiting lists the backup targets to which the guest's latest snapshot has yet to be copied.
	Waiting []string `json:"waiting,omitempty"`
	// Tried is the result of a restore test, which boots a guest from a backup. It refers to the
	// newest tested backup, and is null if no backup has been tested.
	Tried *RestoreTestResult `json:"tried"`
	// Unscheduled is set if the guest was restored from another cluster's backup and has no
	// schedule in this cluster.
	Unscheduled bool `json:"unscheduled,omitempty"`
}

// RestoreTestResult is the result of a restore test, which starts a guest from a backup.
type RestoreTestResult struct {
	ID    string `json:"id"`
	Place string `json:"place"`
	Made  Time   `json:"made"` // capture time of the backup
	Time  Time   `json:"time"`
	// Seconds is how long the guest that was restored for the test took to boot.
	Seconds float64 `json:"seconds"`
	Failed  string  `json:"failed,omitempty"` // reason for the failure; empty if the test passed
}

// BackupOptions holds the parameters for taking a backup.
type BackupOptions struct {
	Place       string `json:"place"`
	Description string `json:"description,omitempty"`
	NoMemory    bool   `json:"no_memory,omitempty"`
	Quiesce     *bool  `json:"quiesce,omitempty"` // whether to freeze the file systems; by default, if the guest agent can
}

// BackupRemoveOptions holds the parameters for removing a backup.
type BackupRemoveOptions struct {
	Place string // name of the backup target; may be empty if only one target holds the backup
	Force bool   // allow removing the last good backup
}

// BackupRestoreOptions selects a backup and defines how it is restored.
type BackupRestoreOptions struct {
	ID    string `json:"id,omitempty"`    // backup ID or a prefix of it; empty means the newest
	Place string `json:"place,omitempty"` // empty means any target
	As    string `json:"as,omitempty"`    // name of a new guest; empty restores the original guest
	Start bool   `json:"start,omitempty"` // start the guest regardless of its state in the backup

	// Origin is the name or ID of the cluster that wrote the backup to restore. The default is this
	// cluster, or the only cluster with backups on the target.
	Origin string `json:"origin,omitempty"`

	// Instant starts the guest immediately and streams its disks from the backup while it runs.
	Instant bool `json:"instant,omitempty"`
	// AcceptLoss restores zeroes where no copy of the data is intact.
	AcceptLoss bool `json:"accept_loss,omitempty"`

	DiscardCurrent bool `json:"discard_current,omitempty"` // do not snapshot the current state first
	NoMemory       bool `json:"no_memory,omitempty"`       // boot instead of resuming
	Force          bool `json:"force,omitempty"`           // skip the checks of disk space and failover capacity

	// AllowUnencrypted lets the data of a guest from encrypted storage go to unencrypted storage of this host.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`

	GuestSize
}

func (b *Backend) runBackup(r request, options BackupOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.Runner.Backup(r.Context(), r.guest(), options, onProgress)
}

func (b *Backend) restoreBackup(r request, options BackupRestoreOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.RestoreBackup(r.Context(), r.guest(), options, onProgress)
}

func (b *Backend) listBackups(r request) (BackupList, error) {
	return b.Targets.Backups(r.Context(), r.query("vm"))
}

func (b *Backend) testBackup(r request, options BackupTestOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.TestBackup(r.Context(), r.guest(), options, onProgress)
}

func (b *Backend) removeBackup(r request) (Backup, error) {
	options := BackupRemoveOptions{Place: r.query("place"), Force: r.flag("force")}
	return b.Maintainer.RemoveBackup(r.Context(), r.guest(), r.PathValue("backup"), options)
}

func (b *Backend) listTargets(r request) ([]BackupTarget, error) {
	return b.Targets.Places(r.Context())
}

func (b *Backend) addTarget(r request, options BackupTargetOptions) (BackupTarget, error) {
	options.Force = r.flag("force")
	return b.Targets.AddPlace(r.Context(), options)
}

func (b *Backend) removeTarget(r request) (empty, error) {
	if url := r.query("if_url"); url != "" {
		err := b.Targets.CheckPlaceIsAt(r.PathValue("place"), url)
		if err != nil {
			return empty{}, err
		}
	}
	return empty{}, b.Targets.RemovePlace(r.Context(), r.PathValue("place"))
}

func (b *Backend) planBackups(r request, plan BackupPlan) (BackupPlan, error) {
	if plan.Off {
		summarizeJob(r.Context(), "remove a backup schedule")
	}
	return b.Targets.PlanBackups(r.Context(), r.PathValue("place"), plan)
}

func (b *Backend) checkTarget(r request, options BackupCheckOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.Maintainer.CheckPlace(r.Context(), r.PathValue("place"), options, onProgress)
}

func (b *Backend) pruneTarget(r request, options BackupPruneOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.Maintainer.PrunePlace(r.Context(), r.PathValue("place"), options, onProgress)
}
