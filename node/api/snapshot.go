package api

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"vmctl/vm/specs"
)

// Snapshot describes a point-in-time copy of a guest that is stored on a node.
type Snapshot struct {
	VM          string   `json:"vm"` // guest name
	UUID        string   `json:"uuid"`
	Name        string   `json:"name"`
	ID          string   `json:"id"`
	Node        string   `json:"node"`  // node that took the snapshot
	Nodes       []string `json:"nodes"` // nodes that hold a copy
	Time        Time     `json:"time"`
	Description string   `json:"description"`
	Expires     *Time    `json:"expires,omitempty"`
	// Temporary is set if an operation has taken the snapshot for itself, and removes it at its end.
	Temporary bool `json:"temporary,omitempty"`
	// Parent is the name of the snapshot from which this one descends, or empty if no ancestor
	// remains. Current is set if the guest's present state descends directly from this snapshot.
	Parent string `json:"parent"`
	// ParentID identifies Parent. A name can occur twice if it was used again while its first node was unreachable.
	ParentID string `json:"parent_id,omitempty"`
	Current  bool   `json:"current"`

	State    string  `json:"state"`    // guest state at the time of the snapshot
	Memory   bool    `json:"memory"`   // includes RAM, so a restore resumes instead of booting
	Quiesced bool    `json:"quiesced"` // the guest's file systems were frozen
	PauseMS  float64 `json:"pause_ms"`

	Bytes       int64          `json:"bytes"`        // logical size
	StoredBytes int64          `json:"stored_bytes"` // data added to the snapshot store
	MemoryBytes int64          `json:"memory_bytes"`
	Disks       []SnapshotDisk `json:"disks"`
	Machine     string         `json:"machine"`
	QEMU        string         `json:"qemu"`
	Spec        *specs.Spec    `json:"spec,omitempty"` // omitted in lists
}

// SnapshotDisk is a disk of a snapshot.
type SnapshotDisk struct {
	Name string `json:"name"`
	Size int64  `json:"size"`
}

// SnapshotProgress is the progress or result of a snapshot operation.
type SnapshotProgress struct {
	VM       string  `json:"vm"`
	Snapshot string  `json:"snapshot"`
	Phase    string  `json:"phase"`
	Progress float64 `json:"progress"` // progress of the current phase, 0 to 1

	DoneBytes  int64 `json:"done_bytes"`
	TotalBytes int64 `json:"total_bytes"`

	// Result is the snapshot that was created. Kept names the snapshot in which a restore saved the
	// guest's previous state.
	Result *Snapshot `json:"result,omitempty"`
	Kept   string    `json:"kept,omitempty"`
	// Resumed is set if the guest resumed from the snapshot's memory.
	Resumed bool `json:"resumed,omitempty"`
	// Lost lists what a restore has given up.
	Lost []LostRange `json:"lost,omitempty"`
	// Checked lists the snapshots that were verified. Damaged maps each damaged snapshot to its
	// problem.
	Checked  []string          `json:"checked,omitempty"`
	Damaged  map[string]string `json:"damaged,omitempty"`
	Warnings []string          `json:"warnings,omitempty"`
}

// Values of SnapshotProgress.Phase.
const (
	SnapshotTaking    = "taking"    // memory is copied locally while the guest runs
	SnapshotStoring   = "storing"   // the captured state is written to the snapshot store; the guest is unaffected
	SnapshotRestoring = "restoring" // the snapshot's disks are written to new files next to the guest's current disks
	SnapshotMigrating = "migrating" // a clone goes to the node that was asked for
	SnapshotStarting  = "starting"
	SnapshotVerifying = "verifying"
	SnapshotDone      = "done"
)

// SnapshotOptions holds the parameters for taking a snapshot.
type SnapshotOptions struct {
	Name           string  `json:"name"` // defaults to a timestamp
	Description    string  `json:"description"`
	NoMemory       bool    `json:"no_memory"`
	Quiesce        *bool   `json:"quiesce,omitempty"` // whether to freeze the file systems; by default, if the guest agent can
	ExpiresSeconds float64 `json:"expires_seconds"`   // time until automatic removal; 0 means never
	Full           bool    `json:"full,omitempty"`    // read all of the disks, and not only what is known to have changed
	Backup         bool    `json:"-"`                 // not sent by clients; the snapshot is for a backup, and is removed once the backup is done with it
	Passing        bool    `json:"-"`                 // not sent by clients; the snapshot is temporary and is never copied to another node
	Scheduled      bool    `json:"-"`                 // not sent by clients; no user waits, so a freeze that fails does not fail the snapshot
}

// RestoreOptions holds the parameters for reverting a guest to a snapshot.
type RestoreOptions struct {
	DiscardCurrent bool `json:"discard_current"` // do not snapshot the current state first
	NoMemory       bool `json:"no_memory"`       // boot instead of resuming
	Force          bool `json:"force"`           // skip the checks of disk space and failover capacity
	GuestSize
	// AcceptLoss restores zeroes where no copy of the data is intact.
	AcceptLoss bool `json:"accept_loss,omitempty"`
	// Full writes all of the disks, and not only what is known to differ.
	Full bool `json:"full,omitempty"`
}

// CloneOptions holds the parameters for creating a guest from a snapshot.
type CloneOptions struct {
	Name string `json:"name"` // name of the new guest
	// Memory resumes the clone from the snapshot's memory. The software in the clone then still has
	// the original guest's identity.
	Memory bool `json:"memory"`
	Start  bool `json:"start"`
	Force  bool `json:"force"`
	// Node is the clone's owner, if not that of the original. A clone that cannot get there is removed, unless it has run.
	Node string `json:"node,omitempty"`
	// IP, Gateway and DNS are as in the cloud_init section of a spec.
	IP      []string `json:"ip,omitempty"`
	Gateway string   `json:"gateway,omitempty"`
	DNS     []string `json:"dns,omitempty"`
	// AllowUnencrypted lets the clone's data go from encrypted to unencrypted storage, and becomes its setting.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`
	GuestSize
}

// listSnapshots lists the snapshots of all guests if the path names no guest.
func (b *Backend) listSnapshots(r request) ([]Snapshot, error) {
	return b.Snapshotter.Snapshots(r.Context(), r.guest())
}

func (b *Backend) takeSnapshot(r request, options SnapshotOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error) {
	last, err := b.Snapshotter.TakeSnapshot(r.Context(), r.guest(), options, onProgress)
	if last.Result != nil {
		summarizeJob(r.Context(), "take snapshot "+last.Result.Name)
	}
	return last, err
}

// summarizeSnapshotJob names the snapshot, which the request may give by its ID. The operation reports one that is missing.
func (b *Backend) summarizeSnapshotJob(r request, verb string) {
	snapshot, err := b.showSnapshot(r)
	if err == nil {
		summarizeJob(r.Context(), verb+" snapshot "+snapshot.Name)
	}
}

func (b *Backend) showSnapshot(r request) (Snapshot, error) {
	return b.Snapshotter.ShowSnapshot(r.Context(), r.guest(), r.PathValue("snapshot"))
}

func (b *Backend) removeSnapshot(r request) (empty, error) {
	b.summarizeSnapshotJob(r, "remove")
	return empty{}, b.Snapshotter.RemoveSnapshot(r.Context(), r.guest(), r.PathValue("snapshot"))
}

func (b *Backend) restoreSnapshot(r request, options RestoreOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error) {
	b.summarizeSnapshotJob(r, "restore")
	return b.RestoreSnapshot(r.Context(), r.guest(), r.PathValue("snapshot"), options, onProgress)
}

func (b *Backend) cloneSnapshot(r request, options CloneOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error) {
	b.summarizeSnapshotJob(r, "clone")
	return b.Cloner.CloneSnapshot(r.Context(), r.guest(), r.PathValue("snapshot"), options, onProgress)
}

func (b *Backend) verifySnapshots(r request, name string, onProgress func(SnapshotProgress)) (SnapshotProgress, error) {
	return b.Snapshotter.VerifySnapshots(r.Context(), r.guest(), name, onProgress)
}

// snapshotPath returns the URL path of a snapshot, relative to its guest.
func snapshotPath(name, rest string) (string, error) {
	if name == "" || name == "." || name == ".." { // in a URL path, such a name would address a different API call
		return "", Errorf(NotFound, "no snapshot is named %q", name)
	}
	return "snapshots/" + url.PathEscape(name) + rest, nil
}

// Snapshots lists the snapshots of a guest, or of all guests if the guest name is empty.
func (c *Client) Snapshots(ctx context.Context, guestName string) (out []Snapshot, err error) {
	if guestName == "" {
		return out, c.call(ctx, http.MethodGet, "/v1/snapshots", nil, &out)
	}
	return out, c.callVM(ctx, http.MethodGet, "vms", guestName, "/snapshots", nil, &out)
}

// Snapshot returns the named snapshot of a guest.
func (c *Client) Snapshot(ctx context.Context, guestName, snapshotName string) (out Snapshot, err error) {
	path, err := snapshotPath(snapshotName, "")
	if err != nil {
		return out, err
	}
	return out, c.callVM(ctx, http.MethodGet, "vms", guestName, "/"+path, nil, &out)
}

// RemoveSnapshot removes the named snapshot of a guest.
func (c *Client) RemoveSnapshot(ctx context.Context, guestName, snapshotName string) error {
	path, err := snapshotPath(snapshotName, "")
	if err != nil {
		return err
	}
	return c.callVM(ctx, http.MethodDelete, "vms", guestName, "/"+path, nil, nil)
}

// TakeSnapshot takes a snapshot of a guest. It calls onProgress with each progress update, and
// finally with the result.
func (c *Client) TakeSnapshot(
	ctx context.Context, guestName string, options SnapshotOptions, onProgress func(SnapshotProgress) error,
) (SnapshotProgress, error) {
	return c.streamSnapshotCall(ctx, guestName, "snapshots", options, onProgress)
}

// RestoreSnapshot reverts a guest to a snapshot. It calls onProgress with each progress update, and
// finally with the result.
func (c *Client) RestoreSnapshot(
	ctx context.Context, guestName, snapshotName string, options RestoreOptions, onProgress func(SnapshotProgress) error,
) (last SnapshotProgress, err error) {
	path, err := snapshotPath(snapshotName, "/restore")
	if err != nil {
		return last, err
	}
	return c.streamSnapshotCall(ctx, guestName, path, options, onProgress)
}

// CloneSnapshot creates a guest from a snapshot. It calls onProgress with each progress update, and
// finally with the result.
func (c *Client) CloneSnapshot(
	ctx context.Context, guestName, snapshotName string, options CloneOptions, onProgress func(SnapshotProgress) error,
) (last SnapshotProgress, err error) {
	path, err := snapshotPath(snapshotName, "/clone")
	if err != nil {
		return last, err
	}
	return c.streamSnapshotCall(ctx, guestName, path, options, onProgress)
}

// VerifySnapshots reads and checks all data of a snapshot, or of all the guest's snapshots if the
// snapshot name is empty. It reports progress like TakeSnapshot.
func (c *Client) VerifySnapshots(ctx context.Context, guestName, snapshotName string, onProgress func(SnapshotProgress) error) (SnapshotProgress, error) {
	return c.streamSnapshotCall(ctx, guestName, "verify-snapshots", snapshotName, onProgress)
}

func (c *Client) streamSnapshotCall(ctx context.Context, vm, verb string, options any, onProgress func(SnapshotProgress) error) (SnapshotProgress, error) {
	last, err := streamGuestCall(ctx, c, vm, verb, options, onProgress)
	if err == nil && last.Phase != SnapshotDone {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("See `vmctl snapshot ls %s`.", vm)
	}
	return last, err
}

// ExpiresAfter returns how long the snapshot is retained; 0 means indefinitely.
func (o SnapshotOptions) ExpiresAfter() time.Duration {
	return time.Duration(o.ExpiresSeconds * float64(time.Second))
}
