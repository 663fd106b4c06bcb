package peerapi

import (
	"context"
	"net/http"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/state"
)

// Router finds the node that must serve a user's request.
type Router struct {
	node   string
	guests *guest.Manager
	peers  *cluster.Peers
}

// NewRouter returns the router of the named node.
func NewRouter(node string, guests *guest.Manager, peers *cluster.Peers) Router {
	return Router{node, guests, peers}
}

// ownerWaitTimeout limits how long a request waits for its guest's owner to become known.
const ownerWaitTimeout = 2 * time.Second

// Route implements api.GuestRequestRouter. It returns a transport to the node that owns the named guest,
// or nil if this node should handle the request.
func (r Router) Route(guestName string) (toOwner http.RoundTripper, _ error) {
	g, err := r.guests.Lookup(guestName)
	if err != nil {
		return nil, nil // the local handler reports "not found"
	}
	// A guest's record may arrive shortly before the heartbeat that names its owner.
	wait, cancel := context.WithTimeout(context.Background(), ownerWaitTimeout)
	defer cancel()
	owner := ""
	_ = g.Await(wait, func(s *state.State) bool { owner = string(s.Owner()); return owner != "" })
	if owner == r.node || owner == "" || r.peers.IsExpelled(owner) {
		return nil, nil
	}
	if !r.peers.IsReachable(owner) {
		return nil, api.Errorf(api.Unreachable, "%s belongs to node %s, and that node does not answer", guestName, owner).
			WithHint("See `vmctl ha why %s`.", guestName)
	}
	return r.transport(owner), nil
}

// PeerNames implements api.PeerRouter.
func (r Router) PeerNames() []string { return r.peers.Names() }

// RouteToNode implements api.PeerRouter.
func (r Router) RouteToNode(name string) (http.RoundTripper, error) {
	if !slices.Contains(r.PeerNames(), name) {
		return nil, api.Errorf(api.NotFound, "no node is named %.70q", name).WithHint("`vmctl cluster status` lists them.")
	}
	if !r.peers.IsReachable(name) {
		return nil, api.Errorf(api.Unreachable, "node %s does not answer", name)
	}
	return r.transport(name), nil
}

// transport returns an HTTP transport to the named node's agent.
func (r Router) transport(node string) http.RoundTripper {
	return &http.Transport{DisableKeepAlives: true, DialContext: Dialer(r.peers.Dial, node, ConnPurpose)}
}
