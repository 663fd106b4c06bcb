package peerapi

import (
	"context"
	"net"
	"net/http"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/state"
)

// ConnPurpose identifies the connections on which an agent calls another's API.
const ConnPurpose = "api"

const (
	// idleTimeout is how long an idle connection is kept for reuse. Callers that wait for a guest poll frequently, and
	// each new connection costs both hosts milliseconds.
	idleTimeout = time.Second
	callTimeout = 6 * time.Second
)

// Client returns a client for the named node's API.
func Client(peers *cluster.Peers, node string) *api.Client {
	return api.NewRemoteClient(node, &http.Transport{IdleConnTimeout: idleTimeout, DialContext: Dialer(peers.Dial, node, ConnPurpose)})
}

// ClientFunc returns a client for the named node's API.
type ClientFunc func(node string) *api.Client

// Clients returns Client as a ClientFunc.
func Clients(peers *cluster.Peers) ClientFunc {
	return func(node string) *api.Client { return Client(peers, node) }
}

// Call makes one short call of a node's API. It fails at once if that node is unreachable.
func Call[T any](ctx context.Context, peers *cluster.Peers, node string, call func(*api.Client, context.Context) (T, error)) (result T, err error) {
	if !peers.IsReachable(node) {
		return result, api.Errorf(api.Unreachable, "node %s does not answer", node)
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return call(Client(peers, node), ctx)
}

// DialFunc is cluster.Peers.Dial or cluster.Peers.DialBulk.
type DialFunc func(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error)

// Dialer returns a DialContext function for http.Transport. purpose selects the service on the named node, such as
// the API or the snapshot store.
func Dialer(dial DialFunc, node, purpose string) func(ctx context.Context, _, _ string) (net.Conn, error) {
	return func(ctx context.Context, _, _ string) (net.Conn, error) {
		conn, err := dial(ctx, node, purpose, "", wire.Options{})
		if err != nil {
			return nil, err
		}
		return conn.UnframedConn(), nil
	}
}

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

// Route implements api.Router. It returns a transport to the node that owns the named guest,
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
	if owner == r.node || owner == "" || r.peers.IsRemoved(owner) {
		return nil, nil
	}
	if !r.peers.IsReachable(owner) {
		guestName = r.GuestName(guestName)
		err := api.Errorf(api.Unreachable, "%s belongs to node %s, and that node does not answer", guestName, owner)
		if g.Takeover.IsPossibleHere(wait) {
			return nil, err.WithHint("`vmctl migrate %s` moves the stopped guest to its replica on node %s.", guestName, r.node)
		}
		if node := g.Takeover.TakeoverNode(wait); node != "" {
			return nil, err.WithHint("`vmctl status` says how to move the stopped guest to its replica on node %s.", node)
		}
		if !g.HasConfiguredProtection() {
			return nil, err.WithHint("It is unprotected, and may still run there. If that host is dead, "+
				"`vmctl backup restore %s --as NEW-NAME --start` restores it here, with new addresses. "+
				"To keep its name and addresses, first run `vmctl cluster remove %s --confirm-off`, which names the next steps. "+
				"See also `vmctl ha why %[1]s`.", guestName, owner)
		}
		return nil, err.WithHint("See `vmctl ha why %s`.", guestName)
	}
	return r.transport(owner)
}

// GuestName replaces a guest's UUID with its name, unless a command could not find the guest by that name.
func (r Router) GuestName(nameOrUUID string) string {
	g := r.guests.Get(nameOrUUID)
	if g == nil {
		return nameOrUUID
	}

	name := g.Name()
	named, err := r.guests.Lookup(name)
	if err != nil || named != g {
		return nameOrUUID
	}
	return name
}

// PeerNames implements api.Router.
func (r Router) PeerNames() []string { return r.peers.Names() }

// RouteToNode implements api.Router.
func (r Router) RouteToNode(name string) (http.RoundTripper, error) {
	if !slices.Contains(r.PeerNames(), name) {
		return nil, api.Errorf(api.NotFound, "no node is named %.70q", name).WithHint("`vmctl cluster status` lists them.")
	}
	if !r.peers.IsReachable(name) {
		return nil, api.Errorf(api.Unreachable, "node %s does not answer", name)
	}
	return r.transport(name)
}

// transport returns an HTTP transport to the agent of a reachable node.
func (r Router) transport(node string) (http.RoundTripper, error) {
	err := r.peers.CheckNotTooOld(node)
	if err != nil {
		return nil, api.AsError(err).WithHint("Until then, run the command on node %s itself.", node)
	}
	return &http.Transport{DisableKeepAlives: true, DialContext: Dialer(r.peers.Dial, node, ConnPurpose)}, nil
}
