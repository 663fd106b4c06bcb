package api

import (
	"context"
	"net/http"
)

// KeptExportOptions selects diverged disks by epoch, and the directory to export them to. Both are
// on the node that receives the call.
type KeptExportOptions struct {
	Epoch     uint64 `json:"epoch"`
	Directory string `json:"directory"`
}

// KeptExport is the progress or result of an export of diverged disks.
type KeptExport struct {
	VM         string   `json:"vm"`
	DoneBytes  int64    `json:"done_bytes"` // progress within the current disk
	TotalBytes int64    `json:"total_bytes"`
	Done       bool     `json:"done"`
	Files      []string `json:"files,omitempty"`
	// Exact is set if the files match the diverged disks byte for byte. Otherwise, blocks that were
	// written later have their current content.
	Exact bool `json:"exact"`
}

// KeptExporter rebuilds disk images from the retained blocks of diverged disks.
type KeptExporter interface {
	ExportKept(ctx context.Context, name string, options KeptExportOptions, tell func(KeptExport)) (KeptExport, error)
}

func (b *Backend) exportKept(w http.ResponseWriter, r *http.Request) {
	var options KeptExportOptions
	if err := readJSON(r, &options); err != nil {
		b.writeError(w, r, err)
		return
	}
	streamProgress(b, w, r, func(onProgress func(KeptExport)) (KeptExport, error) {
		return b.KeptExporter.ExportKept(r.Context(), r.PathValue("vm"), options, onProgress)
	})
}

// ExportKept writes diverged disks to image files. It calls onProgress with each progress update,
// and finally with the result.
func (c *Client) ExportKept(ctx context.Context, name string, options KeptExportOptions, onProgress func(KeptExport) error) (KeptExport, error) {
	last, err := streamGuestCall(ctx, c, name, "export-kept", options, onProgress)
	if err == nil && !last.Done {
		err = Errorf(Unreachable, "the agent stopped reporting the export of the diverged disks of %s", name)
	}
	return last, err
}
