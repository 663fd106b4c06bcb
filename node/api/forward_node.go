package api

import (
	"context"
	"net/http"
	"net/http/httputil"
	"net/url"
)

// NodeHeader names the node that must serve a request, whichever node receives it.
const NodeHeader = "Vmctl-Node"

// PeerRouter reaches the agents of the other nodes.
type PeerRouter interface {
	// PeerNames lists the other nodes.
	PeerNames() []string
	// RouteToNode returns a transport to another node, or an error if it is unknown or unreachable.
	RouteToNode(name string) (http.RoundTripper, error)
}

func (b *Backend) forwardToNode(local http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name := r.Header.Get(NodeHeader)
		if name == "" || name == b.Node || b.Peers == nil {
			r.Header.Del(NodeHeader) // the request may still be forwarded to a guest's owner
			local.ServeHTTP(w, r)
			return
		}
		peer, err := b.Peers.RouteToNode(name)
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		proxy := b.proxy(peer)
		proxy.Rewrite = func(p *httputil.ProxyRequest) { p.SetURL(&url.URL{Scheme: "http", Host: "peer"}) }
		limitUploadStalls(func(w http.ResponseWriter, r *http.Request) {
			b.forward(w, r, proxy, "node "+name, func() (http.RoundTripper, error) { return b.Peers.RouteToNode(name) })
		})(w, r)
	})
}

// NewClientWithTransport returns a client that reaches an agent through transport. name appears in errors.
func NewClientWithTransport(name string, transport http.RoundTripper) *Client {
	return newClient(name, transport)
}

// OnNode returns a client whose calls are served by the named node. It fails if the agent cannot reach that
// node, or is too old to forward calls and would serve them itself.
func (c *Client) OnNode(ctx context.Context, nodeName string) (*Client, error) {
	addressed := *c
	addressed.node = nodeName
	status, err := addressed.HA(ctx)
	if err == nil && status.Node != nodeName {
		err = Errorf(Conflict, "the agent of node %s cannot forward calls to node %s", status.Node, nodeName).
			WithHint("Upgrade vmctl, or run the command on %s.", nodeName)
	}
	return &addressed, err
}
