package api

import (
	"context"
	"fmt"
	"net/http"
)

// GuestRemover may be implemented in addition to GuestManager, to report which files the removal of a guest
// deleted.
type GuestRemover interface {
	// RemoveVM is like GuestManager.Remove, but also returns a report.
	RemoveVM(ctx context.Context, name string, force bool) (GuestRemovalResult, error)
}

func (b *Backend) removeVM(r request) (GuestRemovalResult, error) {
	if remover, ok := b.Machines.(GuestRemover); ok {
		return remover.RemoveVM(r.Context(), r.guest(), r.flag("force"))
	}
	return GuestRemovalResult{}, b.Machines.Remove(r.Context(), r.guest(), r.flag("force"))
}

// RemoveVM is like Remove, but also returns a report. Older agents return an empty report.
func (c *Client) RemoveVM(ctx context.Context, guestName string, force bool) (out GuestRemovalResult, err error) {
	err = c.callVM(ctx, http.MethodDelete, "vms", guestName, fmt.Sprintf("?force=%t", force), nil, &out)
	return out, err
}
