package operation

import (
	"context"
	"crypto/rand"
	"slices"
	"strings"
	"time"

	"vmctl/vm/specs"
)

// Kind names an operation. The values are stored.
type Kind string

// The kinds that are stored in a guest's record.
const (
	Start          Kind = "start"
	Reboot         Kind = "reboot"
	Change         Kind = "change"
	Rename         Kind = "rename"
	AddDisk        Kind = "add-disk"
	GrowDisk       Kind = "grow-disk"
	MoveDisk       Kind = "move-disk"
	RemoveDisk     Kind = "remove-disk"
	Restore        Kind = "restore"
	InstantRestore Kind = "instant-restore"
	Protect        Kind = "protect" // after an instant restore that could not
	Migrate        Kind = "migrate"
	MoveReplica    Kind = "move-replica" // to another node
	MoveSite       Kind = "move-site"    // to another site
	Remove         Kind = "remove"
)

// The kinds that are stored on their host. The first three are also stored in the record of the guest that they create.
const (
	Create Kind = "create"
	Clone  Kind = "clone"
	Import Kind = "import"
	Export Kind = "export"
	Drain  Kind = "drain"
	Rekey  Kind = "rekey" // of a backup target

	RecoveryTest Kind = "recovery-test" // of recovery points
	Upgrade      Kind = "upgrade"       // this host's part of the site's plan
)

// The kinds that are never stored, because an interruption leaves nothing to complete.
const (
	Drill           Kind = "drill"
	Preview         Kind = "preview" // of a change or a migration
	Snapshot        Kind = "snapshot"
	RecoveryPoint   Kind = "recovery-point"
	MoveReplicaDisk Kind = "move-replica-disk" // to another pool of its host
	MovePool        Kind = "move-pool"         // of the pool that holds its disks, which is stored with the pool
	OfflineStream   Kind = "offline-stream"    // a part of the instant restore of a stopped guest
	ReturnDisk      Kind = "return-disk"       // to the file that the user has supplied
	ConvertDisk     Kind = "convert-disk"      // of a SATA disk, from qcow2 to raw
	Resync          Kind = "resync"            // of a stopped guest's replica
)

// Record is one operation, as it is stored and sent to other nodes. The operations that one job begins share its ID.
type Record struct {
	ID      string    `msgpack:"id"`
	Kind    Kind      `msgpack:"kind"`
	Node    string    `msgpack:"node"`           // where it began
	User    string    `msgpack:"user,omitempty"` // empty if the agent began it
	Started time.Time `msgpack:"started"`
	// Committed is set by the write that is the commit point. Most kinds do not need it, because their effect shows that.
	Committed bool `msgpack:"committed,omitempty"`
	// Supersedes is a kind of operation that this write ends.
	Supersedes Kind `msgpack:"supersedes,omitempty"`

	// The parameters of all kinds. The types in params.go say which of them a kind has.
	Guest       string `msgpack:"guest,omitempty"`       // the UUID of a new guest, once its files are complete
	Name        string `msgpack:"name,omitempty"`        // of a new or renamed guest
	FormerName  string `msgpack:"former_name,omitempty"` // of a renamed guest, or of a removed one that is restored
	Destination string `msgpack:"destination,omitempty"` // a node
	Source      string `msgpack:"source,omitempty"`      // a snapshot, a backup target or another site
	Disk        string `msgpack:"disk,omitempty"`
	File        string `msgpack:"file,omitempty"` // the disk's file on Node
	Pool        string `msgpack:"pool,omitempty"` // that of File, which may move before the recovery
	Size        int64  `msgpack:"size,omitempty"`
	// DeletesFile allows File to be deleted while the guest lacks the disk. Either the user has asked for that, or the
	// operation has created the file.
	DeletesFile bool              `msgpack:"deletes_file,omitempty"`
	Hardware    []byte            `msgpack:"hardware,omitempty"` // the hash of the new hardware, if it changes
	Protection  *specs.Protection `msgpack:"protection,omitempty"`
	Pending     *specs.Pending    `msgpack:"pending,omitempty"` // stored together with Protection
	OnCrash     string            `msgpack:"on_crash,omitempty"`
	Failback    string            `msgpack:"failback,omitempty"`
	ChangesCD   bool              `msgpack:"changes_cd,omitempty"`
	Starts      bool              `msgpack:"starts,omitempty"` // the guest is started at the end
	Force       bool              `msgpack:"force,omitempty"`
	Resume      *SavedMemory      `msgpack:"resume,omitempty"` // what a new guest starts from, if it does not boot
	// Backup is the ID of the backup, on the target Source, whose schedule a new guest gets.
	Backup string `msgpack:"backup,omitempty"`
	// Repository is the ID of the repository, on the target Source, that gets the key with the hash KeyDigest.
	Repository string `msgpack:"repository,omitempty"`
	KeyDigest  string `msgpack:"key_digest,omitempty"`
	// Point is the guest's last recovery point, with which the site Holder begins the tenure Generation.
	Point       string        `msgpack:"point,omitempty"`
	Holder      string        `msgpack:"holder,omitempty"`
	Generation  uint64        `msgpack:"generation,omitempty"`
	StopTimeout time.Duration `msgpack:"stop_timeout,omitempty"`
	// Guests are the UUIDs of guests that exist only for the operation.
	Guests []string `msgpack:"guests,omitempty"`
	// TemporarySnapshot is the ID or the name of a snapshot on Node that exists only for the operation.
	TemporarySnapshot string `msgpack:"temporary_snapshot,omitempty"`
}

// SavedMemory names the snapshot whose memory a guest resumes from.
type SavedMemory struct {
	Key       string   `msgpack:"key"`
	Target    string   `msgpack:"target,omitempty"` // the backup target, unless the snapshot is local
	Name      string   `msgpack:"name"`
	Ancestors []string `msgpack:"ancestors,omitempty"`
}

// Is reports whether two records describe the same operation.
func (r Record) Is(other Record) bool { return r.ID == other.ID && r.Kind == other.Kind }

// List holds the operations of a guest. Its methods return a copy, because guest records share their slices.
type List []Record

// With adds or replaces a record.
func (l List) With(r Record) List { return append(l.Without(r.Is), r) }

// Without drops the records that match.
func (l List) Without(matches func(Record) bool) List {
	if rest := slices.DeleteFunc(slices.Clone(l), matches); len(rest) > 0 {
		return rest
	}
	return nil
}

// WithCommitted marks the operations of a kind as committed, and drops those that they supersede.
func (l List) WithCommitted(kind Kind) List {
	l = l.Without(func(other Record) bool {
		return l.Has(func(r Record) bool { return r.Kind == kind && r.Supersedes == other.Kind })
	})
	for i := range l {
		l[i].Committed = l[i].Committed || l[i].Kind == kind
	}
	return l
}

// Starts reports whether an operation of a kind is to start its guest at the end.
func (l List) Starts(kind Kind) bool {
	return l.Has(func(r Record) bool { return r.Kind == kind && r.Starts })
}

// WithoutStart returns a copy in which the operations of a kind do not start their guest.
func (l List) WithoutStart(kind Kind) List {
	l = slices.Clone(l)
	for i := range l {
		if l[i].Kind == kind {
			l[i].Starts = false
		}
	}
	return l
}

// Find returns the first record that matches.
func (l List) Find(matches func(Record) bool) (_ Record, found bool) {
	if i := slices.IndexFunc(l, matches); i >= 0 {
		return l[i], true
	}
	return Record{}, false
}

// Has reports whether a record matches.
func (l List) Has(matches func(Record) bool) bool { return slices.ContainsFunc(l, matches) }

// OfKind matches the records of the given kinds.
func OfKind(kinds ...Kind) func(Record) bool {
	return func(r Record) bool { return slices.Contains(kinds, r.Kind) }
}

// Job is the request on whose behalf operations run.
type Job struct {
	ID, User string
	// OnWait is told what the job waits for, and "" when it continues. It may be nil.
	OnWait func(reason string)
}

// NewJobID returns a random ID.
func NewJobID() string { return strings.ToLower(rand.Text()[:8]) }

type jobKey struct{}

// WithJob returns a context whose operations belong to job.
func WithJob(ctx context.Context, job Job) context.Context {
	return context.WithValue(ctx, jobKey{}, job)
}

// JobOf returns the job of ctx. Its ID is empty if there is none.
func JobOf(ctx context.Context) Job {
	job, _ := ctx.Value(jobKey{}).(Job)
	return job
}

// Begin returns r as an operation that the job of ctx begins on a node, and a context that has a job in any case.
func Begin(ctx context.Context, r Record, node string, now time.Time) (context.Context, Record) {
	job := JobOf(ctx)
	if job.ID == "" {
		job.ID = NewJobID()
		ctx = WithJob(ctx, job)
	}
	r.ID, r.User, r.Node, r.Started = job.ID, job.User, node, now
	return ctx, r
}
