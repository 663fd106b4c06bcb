package api

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"vmctl/vm"
)

// Snapshot is a guest as it was at one instant, kept on a node.
type Snapshot struct {
	VM          string   `json:"vm"` // name of the guest
	UUID        string   `json:"uuid"`
	Name        string   `json:"name"`
	ID          string   `json:"id"`
	Node        string   `json:"node"`  // that took it
	Nodes       []string `json:"nodes"` // that have it
	Time        Time     `json:"time"`
	Description string   `json:"description"`
	Expires     *Time    `json:"expires,omitempty"`
	// Parent is the name of the snapshot that the guest went on from; empty: there is none
	// left. Current: the guest goes on from this one now.
	Parent  string `json:"parent"`
	Current bool   `json:"current"`

	State    string  `json:"state"`    // of the guest then
	Memory   bool    `json:"memory"`   // it goes on where it was; else it boots
	Quiesced bool    `json:"quiesced"` // its file systems were frozen for it
	PauseMS  float64 `json:"pause_ms"`

	Bytes       int64          `json:"bytes"`        // of its content
	StoredBytes int64          `json:"stored_bytes"` // that it added to what was kept
	MemoryBytes int64          `json:"memory_bytes"`
	Disks       []SnapshotDisk `json:"disks"`
	Machine     string         `json:"machine"`
	QEMU        string         `json:"qemu"`
	Spec        *vm.Spec       `json:"spec,omitempty"` // not in lists
}

// SnapshotDisk is a disk of a snapshot.
type SnapshotDisk struct {
	Name string `json:"name"`
	Size int64  `json:"size"`
}

// SnapshotWork is how far something done with a snapshot is, or how it ended.
type SnapshotWork struct {
	VM       string  `json:"vm"`
	Snapshot string  `json:"snapshot"`
	Phase    string  `json:"phase"`
	Progress float64 `json:"progress"` // 0 to 1, of the phase

	DoneBytes  int64 `json:"done_bytes"`
	TotalBytes int64 `json:"total_bytes"`

	// Result is what there is at the end of a creation, Kept what a restore has kept of the
	// guest as it was before.
	Result *Snapshot `json:"result,omitempty"`
	Kept   string    `json:"kept,omitempty"`
	// Resumed: the guest went on with its memory.
	Resumed bool `json:"resumed,omitempty"`
	// Checked are the snapshots that were verified, Damaged says of some what is wrong.
	Checked  []string          `json:"checked,omitempty"`
	Damaged  map[string]string `json:"damaged,omitempty"`
	Warnings []string          `json:"warnings,omitempty"`
}

// The phases of a SnapshotWork.
const (
	SnapshotTaking    = "taking"    // the guest runs, and its memory is copied on its host
	SnapshotStoring   = "storing"   // the guest does not notice
	SnapshotRestoring = "restoring" // disks are written beside the guest's
	SnapshotStarting  = "starting"
	SnapshotVerifying = "verifying"
	SnapshotDone      = "done"
)

// SnapshotOptions say how a snapshot is taken.
type SnapshotOptions struct {
	Name           string  `json:"name"` // empty: the time
	Description    string  `json:"description"`
	NoMemory       bool    `json:"no_memory"`
	Quiesce        bool    `json:"quiesce"`         // have the guest's agent freeze its file systems meanwhile
	ExpiresSeconds float64 `json:"expires_seconds"` // it is removed then; 0: it stays
	Backup         bool    `json:"-"`               // see snapshot.Record; not for users
	Passing        bool    `json:"-"`               // the same
}

// RestoreOptions say how a guest goes back to a snapshot.
type RestoreOptions struct {
	DiscardCurrent bool `json:"discard_current"` // keep no snapshot of the guest as it is
	NoMemory       bool `json:"no_memory"`       // boot it
	Force          bool `json:"force"`           // skip the checks of disk space and failover capacity
}

// CloneOptions say what a snapshot becomes.
type CloneOptions struct {
	Name string `json:"name"` // of the new guest
	// Memory: it goes on where the old one was, and takes itself for that.
	Memory bool `json:"memory"`
	Start  bool `json:"start"`
	Force  bool `json:"force"`
}

// Snapshotter keeps guests as they were. tell hears the progress and may be called often.
type Snapshotter interface {
	TakeSnapshot(ctx context.Context, vm string, options SnapshotOptions, tell func(SnapshotWork)) (SnapshotWork, error)
	// Snapshots lists those of a guest, or of all guests if vm is empty.
	Snapshots(ctx context.Context, vm string) ([]Snapshot, error)
	ShowSnapshot(ctx context.Context, vm, name string) (Snapshot, error)
	RestoreSnapshot(ctx context.Context, vm, name string, options RestoreOptions, tell func(SnapshotWork)) (SnapshotWork, error)
	CloneSnapshot(ctx context.Context, vm, name string, options CloneOptions, tell func(SnapshotWork)) (SnapshotWork, error)
	RemoveSnapshot(ctx context.Context, vm, name string) error
	// VerifySnapshots reads all of a snapshot, or of all of the guest's if name is empty.
	VerifySnapshots(ctx context.Context, vm, name string, tell func(SnapshotWork)) (SnapshotWork, error)
}

func (b *Backend) snapshotRoutes(mux *routes) {
	mux.HandleFunc("GET /v1/snapshots", reply(b, func(r *http.Request) (any, error) { return b.Snapshotter.Snapshots(r.Context(), "") }))
	mux.HandleFunc("GET /v1/vms/{vm}/snapshots", b.atOwner(reply(b, func(r *http.Request) (any, error) {
		return b.Snapshotter.Snapshots(r.Context(), r.PathValue("vm"))
	})))
	mux.HandleFunc("GET /v1/vms/{vm}/snapshots/{snapshot}", b.atOwner(reply(b, func(r *http.Request) (any, error) {
		return b.Snapshotter.ShowSnapshot(r.Context(), r.PathValue("vm"), r.PathValue("snapshot"))
	})))
	mux.HandleFunc("DELETE /v1/vms/{vm}/snapshots/{snapshot}", b.atOwner(reply(b, func(r *http.Request) (any, error) {
		return nil, b.Snapshotter.RemoveSnapshot(r.Context(), r.PathValue("vm"), r.PathValue("snapshot"))
	})))
	mux.HandleFunc("POST /v1/vms/{vm}/snapshots", b.atOwner(snapshotWork(b, b.Snapshotter.TakeSnapshot)))
	mux.HandleFunc("POST /v1/vms/{vm}/snapshots/{snapshot}/restore", b.atOwner(namedWork(b, b.Snapshotter.RestoreSnapshot)))
	mux.HandleFunc("POST /v1/vms/{vm}/snapshots/{snapshot}/clone", b.atOwner(namedWork(b, b.Snapshotter.CloneSnapshot)))
	mux.HandleFunc("POST /v1/vms/{vm}/verify-snapshots", b.atOwner(snapshotWork(b, b.Snapshotter.VerifySnapshots)))
}

// snapshotWork carries out what has options and tells its progress.
func snapshotWork[T any](b *Backend, do func(context.Context, string, T, func(SnapshotWork)) (SnapshotWork, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var options T
		if err := readJSON(r, &options); err != nil {
			b.fail(w, r, err)
			return
		}
		progress(b, w, r, func(tell func(SnapshotWork)) (SnapshotWork, error) {
			return do(r.Context(), r.PathValue("vm"), options, tell)
		})
	}
}

func namedWork[T any](b *Backend, do func(context.Context, string, string, T, func(SnapshotWork)) (SnapshotWork, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		snapshotWork(b, func(ctx context.Context, vm string, options T, tell func(SnapshotWork)) (SnapshotWork, error) {
			return do(ctx, vm, r.PathValue("snapshot"), options, tell)
		})(w, r)
	}
}

// snapshotPath is the path of a call about one snapshot.
func snapshotPath(name, rest string) (string, error) {
	if name == "" || name == "." || name == ".." { // a step of the path
		return "", Errorf(NotFound, "no snapshot is named %q", name)
	}
	return "snapshots/" + url.PathEscape(name) + rest, nil
}

// Snapshots lists those of a guest, or of all guests if vm is empty.
func (c *Client) Snapshots(ctx context.Context, vm string) (out []Snapshot, err error) {
	if vm == "" {
		return out, c.call(ctx, http.MethodGet, "/v1/snapshots", nil, &out)
	}
	return out, c.callVM(ctx, http.MethodGet, "vms", vm, "/snapshots", nil, &out)
}

// Snapshot shows one.
func (c *Client) Snapshot(ctx context.Context, vm, name string) (out Snapshot, err error) {
	path, err := snapshotPath(name, "")
	if err != nil {
		return out, err
	}
	return out, c.callVM(ctx, http.MethodGet, "vms", vm, "/"+path, nil, &out)
}

// RemoveSnapshot removes one.
func (c *Client) RemoveSnapshot(ctx context.Context, vm, name string) error {
	path, err := snapshotPath(name, "")
	if err != nil {
		return err
	}
	return c.callVM(ctx, http.MethodDelete, "vms", vm, "/"+path, nil, nil)
}

// TakeSnapshot takes one. each is called with the progress, and last with the outcome.
func (c *Client) TakeSnapshot(ctx context.Context, vm string, options SnapshotOptions, each func(SnapshotWork) error) (SnapshotWork, error) {
	return c.snapshotWork(ctx, vm, "snapshots", options, each)
}

// RestoreSnapshot has a guest go back to one; see TakeSnapshot.
func (c *Client) RestoreSnapshot(ctx context.Context, vm, name string, options RestoreOptions, each func(SnapshotWork) error) (last SnapshotWork, err error) {
	path, err := snapshotPath(name, "/restore")
	if err != nil {
		return last, err
	}
	return c.snapshotWork(ctx, vm, path, options, each)
}

// CloneSnapshot makes a new guest of one; see TakeSnapshot.
func (c *Client) CloneSnapshot(ctx context.Context, vm, name string, options CloneOptions, each func(SnapshotWork) error) (last SnapshotWork, err error) {
	path, err := snapshotPath(name, "/clone")
	if err != nil {
		return last, err
	}
	return c.snapshotWork(ctx, vm, path, options, each)
}

// VerifySnapshots reads all of one, or of all of the guest's if name is empty; see
// TakeSnapshot.
func (c *Client) VerifySnapshots(ctx context.Context, vm, name string, each func(SnapshotWork) error) (SnapshotWork, error) {
	return c.snapshotWork(ctx, vm, "verify-snapshots", name, each)
}

func (c *Client) snapshotWork(ctx context.Context, vm, verb string, options any, each func(SnapshotWork) error) (SnapshotWork, error) {
	last, err := carryOut(ctx, c, vm, verb, options, each)
	if err == nil && last.Phase != SnapshotDone {
		err = Errorf(Unreachable, "the agent stopped reporting the progress").WithHint("See `vmctl snapshot ls %s`.", vm)
	}
	return last, err
}

// ExpiresAfter is how long a snapshot is kept; 0: it stays.
func (o SnapshotOptions) ExpiresAfter() time.Duration {
	return time.Duration(o.ExpiresSeconds * float64(time.Second))
}
