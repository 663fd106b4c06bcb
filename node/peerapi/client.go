package peerapi

import (
	"context"
	"net"
	"net/http"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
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
