package api

import (
	"cmp"
	"context"
	"net/http"

	"vmctl/vm/specs"
)

// RenameOptions holds the new name of a guest.
type RenameOptions struct {
	Name string `json:"name"`
}

// SpecPreview is the outcome that a spec would have.
type SpecPreview struct {
	Current *specs.Spec `json:"current"` // null if the guest does not exist
	Spec    specs.Spec  `json:"spec"`    // with all defaults
	// NeedsRestart says why the change is possible only while the guest is stopped.
	NeedsRestart string `json:"needs_restart,omitempty"`
	// CannotRestart says why a running guest would lack the capacity to start again. --force skips that check.
	CannotRestart string `json:"cannot_restart,omitempty"`
	// CannotCreate says why the node would not create a new guest now.
	CannotCreate string `json:"cannot_create,omitempty"`
	// CannotStart says why the guest's host would not start it, even with --force.
	CannotStart string `json:"cannot_start,omitempty"`
	// MissingDevices names the required devices that the guest's host lacks. It is separate from CannotStart,
	// because a plan may map those devices first.
	MissingDevices string `json:"missing_devices,omitempty"`
}

// RestartBlocker returns why a running guest that is stopped now would not start again, or "".
func (p SpecPreview) RestartBlocker(force bool) string {
	if force {
		p.CannotRestart = ""
	}
	return cmp.Or(p.CannotStart, p.MissingDevices, p.CannotRestart)
}

// GuestEditor renames guests and previews changes.
type GuestEditor interface {
	// Rename renames a guest, which may be running.
	Rename(ctx context.Context, guestName, newName string) (VM, error)
	// Preview validates a patch for an existing guest, or the spec of a new one. It changes nothing, and does
	// not check capacity, or whether the pools, devices and guests that the spec names exist.
	Preview(ctx context.Context, guestName string, spec []byte) (SpecPreview, error)
}

// GuestCloner clones guests.
type GuestCloner interface {
	// CloneGuest creates a guest with a copy of another guest's current disks.
	CloneGuest(ctx context.Context, guestName string, options CloneOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
}

func (b *Backend) renameVM(r request, options RenameOptions) (VM, error) {
	return b.Editor.Rename(r.Context(), r.guest(), options.Name)
}

func (b *Backend) previewVM(r request) (SpecPreview, error) {
	body, err := readBody(r.Request)
	if err != nil {
		return SpecPreview{}, err
	}
	return b.Editor.Preview(r.Context(), r.guest(), body)
}

func (b *Backend) cloneVM(r request, options CloneOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error) {
	return b.Cloner.CloneGuest(r.Context(), r.guest(), options, onProgress)
}

// Rename renames a guest.
func (c *Client) Rename(ctx context.Context, guestName, newName string) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, "/rename", RenameOptions{newName}, &out)
}

// Preview returns the outcome of a patch for an existing guest, or of the spec of a new one.
func (c *Client) Preview(ctx context.Context, guestName string, specFields map[string]any) (out SpecPreview, err error) {
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, "/preview", specFields, &out)
}

// CloneVM creates a guest with a copy of another guest's disks. It reports progress like TakeSnapshot.
func (c *Client) CloneVM(ctx context.Context, guestName string, options CloneOptions, onProgress func(SnapshotProgress) error) (SnapshotProgress, error) {
	return c.streamSnapshotCall(ctx, guestName, "clone", options, onProgress)
}
