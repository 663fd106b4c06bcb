package api

import (
	"context"
	"fmt"
	"net/http"
)

// Remover may be implemented in addition to Machines, to report which files the removal of a guest
// deleted.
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
func (c *Client) RemoveVM(ctx context.Context, guestName string, force bool) (out Removal, err error) {
	err = c.callVM(ctx, http.MethodDelete, "vms", guestName, fmt.Sprintf("?force=%t", force), nil, &out)
	return out, err
}
