package api

import (
	"context"
	"fmt"
	"net/http"
)

// Removal lists the files that removing a guest deleted and the files that it left in place.
type Removal struct {
	Deleted []RemovalFile `json:"deleted,omitempty"`
	Left    []RemovalFile `json:"left,omitempty"`
}

// RemovalFile is a file or directory of a removed guest.
type RemovalFile struct {
	Node string `json:"node"`
	Path string `json:"path,omitempty"` // empty if only that node knows it
	What string `json:"what"`           // human-readable description
}

// String returns a human-readable description of the file.
func (f RemovalFile) String() string {
	if f.Path == "" {
		return fmt.Sprintf("%s on %s", f.What, f.Node)
	}
	return fmt.Sprintf("%s on %s (%s)", f.Path, f.Node, f.What)
}

// Remover is an optional interface of Machines that reports which files a removal deleted.
type Remover interface {
	// RemoveVM is like Machines.Remove, but also returns a report.
	RemoveVM(ctx context.Context, name string, force bool) (Removal, error)
}

func (b *Backend) removeVM(r request) (Removal, error) {
	if remover, ok := b.Machines.(Remover); ok {
		return remover.RemoveVM(r.Context(), r.guest(), r.flag("force"))
	}
	return Removal{}, b.Machines.Remove(r.Context(), r.guest(), r.flag("force"))
}

// RemoveVM is like Remove, but also returns a report. Older agents return an empty report.
func (c *Client) RemoveVM(ctx context.Context, name string, force bool) (out Removal, err error) {
	err = c.callVM(ctx, http.MethodDelete, "vms", name, fmt.Sprintf("?force=%t", force), nil, &out)
	return out, err
}
