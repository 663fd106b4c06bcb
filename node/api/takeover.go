package api

import (
	"context"
	"net/http"
	"slices"
)

// StoppedGuestRouter is a GuestRequestRouter that finds a new owner for a stopped guest whose owner is lost.
type StoppedGuestRouter interface {
	// TakeOverForCommand makes this node the owner of such a guest if it has the replica, and otherwise returns the node
	// that has. It does nothing for any other guest.
	TakeOverForCommand(ctx context.Context, name string) (replicaNode string, _ error)
}

// takeoverPatterns are the routes that are worth a change of owner. The others only read, or need a running guest or a partner.
var takeoverPatterns = []string{
	"POST /v1/vms/{vm}/start", "POST /v1/vms/{vm}/clone", "POST /v1/vms/{vm}/rename", "PATCH /v1/vms/{vm}", "DELETE /v1/vms/{vm}",
	"POST /v1/vms/{vm}/disks", "DELETE /v1/vms/{vm}/disks/{disk}", "POST /v1/vms/{vm}/disks/{disk}/resize",
	"POST /v1/vms/{vm}/nics", "DELETE /v1/vms/{vm}/nics/{nic}",
	"POST /v1/vms/{vm}/snapshots", "POST /v1/vms/{vm}/snapshots/{snapshot}/restore", "POST /v1/vms/{vm}/snapshots/{snapshot}/clone",
	"POST /v1/vms/{vm}/backup", "POST /v1/vms/{vm}/restore-backup",
}

// takeOverFirst returns a handler that gives a stopped guest whose owner is lost a new owner, and then calls next. A node
// without the replica forwards the request to the node that has it.
func (b *Backend) takeOverFirst(pattern string, next http.HandlerFunc) http.HandlerFunc {
	router, ok := b.Router.(StoppedGuestRouter)
	if !ok || !slices.Contains(takeoverPatterns, pattern) {
		return next
	}
	return func(w http.ResponseWriter, r *http.Request) {
		node, err := router.TakeOverForCommand(r.Context(), r.PathValue("vm"))
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		if node != "" && b.Peers != nil && r.Header.Get(forwardedHeader) == "" {
			route := func() (http.RoundTripper, error) { return b.Peers.RouteToNode(node) }
			if peer, err := route(); err == nil {
				b.forward(w, r, b.proxy(peer), "node "+node, route)
				return
			}
		}
		next(w, r)
	}
}
