package api

import (
	"context"
	"net/http"
	"net/url"
)

// DiskMove is the progress or result of relocating a guest's disk to another directory on the same
// host. State is "copying" or "done".
type DiskMove struct {
	VM     string `json:"vm"`
	Disk   string `json:"disk"`
	Node   string `json:"node"` // node that holds the disk
	From   string `json:"from"` // path of the old file
	To     string `json:"to"`
	Format string `json:"format"` // format of the new file
	State  string `json:"state"`

	Progress    float64 `json:"progress"` // 0 to 1
	CopiedBytes int64   `json:"copied_bytes"`
	TotalBytes  int64   `json:"total_bytes"`
	// RemainingSeconds is the estimated time to completion, omitted if unknown.
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"`
	// PauseMS is how long the running guest was paused to switch to the new file.
	PauseMS  float64  `json:"pause_ms,omitempty"`
	Warnings []string `json:"warnings,omitempty"`
	// Ready tells a guest's owner that its partner is about to switch the replica to the new file.
	Ready bool `json:"ready,omitempty"`
}

// Values of DiskMove.State.
const (
	DiskCopying = "copying"
	DiskMoved   = "done"
)

// DefaultDirectory is a special value of DiskMoveOptions.Directory. It moves a disk to the
// directory in which vmctl creates the guest's disks.
const DefaultDirectory = "default"

// OriginalFile is a special value of DiskMoveOptions.Directory. It moves a disk back to the file
// that the user named in the disk's path= option.
const OriginalFile = "original"

// DiskMoveOptions holds the destination of a disk relocation.
type DiskMoveOptions struct {
	Directory string `json:"directory"` // an absolute path, DefaultDirectory or OriginalFile
	Format    string `json:"format"`    // raw or qcow2; empty keeps the current format
	Force     bool   `json:"force"`     // skip the check for free disk space

	Pool    string `json:"pool,omitempty"`    // a storage pool, in place of Directory
	Replica bool   `json:"replica,omitempty"` // move the disk's replica on the partner instead
}

func (b *Backend) moveDisk(r request, options DiskMoveOptions, onProgress func(DiskMove)) (DiskMove, error) {
	return b.MoveDisk(r.Context(), r.guest(), r.PathValue("disk"), options, onProgress)
}

// MoveDisk relocates a guest's disk. It calls onProgress with each progress update, and finally
// with the result. If ctx is done before that, the disk stays in its old location.
func (c *Client) MoveDisk(
	ctx context.Context, guestName, diskName string, options DiskMoveOptions, onProgress func(DiskMove) error,
) (last DiskMove, err error) {
	if diskName == "" || diskName == "." || diskName == ".." { // in a URL path, such a name would address a different API call
		return last, Errorf(NotFound, "%s has no disk %q", guestName, diskName)
	}
	last, err = streamGuestCall(ctx, c, guestName, "disks/"+url.PathEscape(diskName)+"/move", options, onProgress)
	if err == nil && last.State != DiskMoved {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the disk relocation").
			WithHint("`vmctl vm show %s` shows where the disk is.", guestName)
	}
	return last, err
}

type resizeRequest struct {
	Size string `json:"size"`
}

func (b *Backend) resizeDisk(r request, in resizeRequest) (VM, error) {
	return b.Disks.ResizeDisk(r.Context(), r.guest(), r.PathValue("disk"), in.Size, r.flag("force"))
}

// ResizeDisk enlarges a guest's disk, either to a size such as "20G" or by an increment such as
// "+5G".
func (c *Client) ResizeDisk(ctx context.Context, guestName, diskName, sizeOrIncrement string) (out VM, err error) {
	rest := "/disks/" + url.PathEscape(diskName) + "/resize" + c.query(nil)
	if diskName == "" || diskName == "." || diskName == ".." { // in a URL path, such a name would address a different API call
		return out, Errorf(NotFound, "%s has no disk %q", guestName, diskName)
	}
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, rest, map[string]string{"size": sizeOrIncrement}, &out)
}
