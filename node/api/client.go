package api

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Client is an API client for one agent. Its methods return *Error on failure.
type Client struct {
	// Force makes the agent skip two checks: that one node alone could run all protected guests,
	// and that there is enough free space to enlarge a disk.
	Force bool
	// Caller names the user on whose behalf the calls are made, for the audit log. WithCaller
	// overrides it for one call.
	Caller Caller

	socket       string
	node         string // the node that must serve the calls; empty means the agent's own
	ifGuest      string // the value of IfGuestHeader; may be empty
	http         *http.Client
	pingInterval time.Duration // interval between liveness pings during a call
}

// NewClient returns a client for the agent that listens on the given unix socket.
func NewClient(socketPath string) *Client {
	return NewClientWithDialer(socketPath, func(ctx context.Context, path string) (net.Conn, error) {
		var d net.Dialer
		return d.DialContext(ctx, "unix", path)
	})
}

// NewClientWithDialer is like NewClient, but opens its connections to the socket with dial.
func NewClientWithDialer(socketPath string, dial func(ctx context.Context, socketPath string) (net.Conn, error)) *Client {
	connect := func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx, socketPath) }
	return newClient(socketPath, &http.Transport{DialContext: connect})
}

// NewRemoteClient returns a client that reaches the named node's agent through transport.
func NewRemoteClient(nodeName string, transport http.RoundTripper) *Client {
	return newClient("node "+nodeName, &peerTransport{transport})
}

func newClient(name string, transport http.RoundTripper) *Client {
	// Do not follow redirects. The API sends none itself, but net/http redirects a path that
	// contains ".." or "//", and the cleaned path could be a different API call.
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &Client{socket: name, http: &http.Client{Transport: transport, CheckRedirect: noRedirect}, pingInterval: defaultPingInterval}
}

// peerTransport carries requests to another node's agent. It marks them as forwarded, so that the
// other agent serves them itself instead of forwarding them back.
type peerTransport struct{ next http.RoundTripper }

func (m *peerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set(forwardedHeader, "peer")
	return m.next.RoundTrip(r)
}

// CloseIdleConnections passes http.Client.CloseIdleConnections on to the wrapped transport.
func (m *peerTransport) CloseIdleConnections() {
	if next, ok := m.next.(interface{ CloseIdleConnections() }); ok {
		next.CloseIdleConnections()
	}
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// call sends in as JSON and decodes the response into out. Both may be nil.
func (c *Client) call(ctx context.Context, method, path string, in, out any) error {
	var body io.Reader
	if in != nil {
		data, err := json.Marshal(in)
		if err != nil {
			return Errorf(Failed, "encode the request: %v", err)
		}
		body = bytes.NewReader(data)
	}
	ctx, stop := c.withLivenessCheck(ctx)
	defer stop()
	response, err := c.open(ctx, method, path, body, nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if out == nil {
		out = &struct{}{}
	}
	return c.decode(response.Body, out)
}

// decode parses a response body. If the body is truncated, it is unknown whether the agent carried
// out the request.
func (c *Client) decode(body io.Reader, out any) error {
	if err := json.NewDecoder(body).Decode(out); err != nil {
		return Errorf(Unreachable, "the response from the agent at %s is incomplete: %v", c.socket, err).
			WithHint("The command may or may not have taken effect. Check with `vmctl status`.")
	}
	_, _ = io.CopyN(io.Discard, body, 64) // drain the body so that the connection can be reused
	return nil
}

// open sends a request and returns the response if its status indicates success.
func (c *Client) open(ctx context.Context, method, path string, body io.Reader, header http.Header) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, "http://vmctl"+path, body)
	if err != nil {
		return nil, Errorf(Usage, "build the request: %v", err)
	}
	for key, values := range header {
		request.Header[key] = values
	}
	if length, err := strconv.ParseInt(header.Get("Content-Length"), 10, 64); err == nil {
		request.ContentLength = length
	}
	if c.node != "" {
		request.Header.Set(NodeHeader, c.node)
	}
	if c.ifGuest != "" {
		request.Header.Set(IfGuestHeader, c.ifGuest)
	}
	for _, path := range imageFallbacks(ctx) {
		request.Header.Add(ImageFallbackHeader, path)
	}
	c.Caller.set(request.Header)
	SetCaller(ctx, request.Header)
	response, err := c.do(request)
	if err != nil {
		var pingErr *Error
		if errors.As(context.Cause(ctx), &pingErr) {
			return nil, pingErr
		}
		return nil, c.unreachable(err)
	}
	if response.StatusCode < 300 || response.StatusCode == http.StatusSwitchingProtocols && header.Get("Upgrade") != "" {
		return response, nil
	}
	defer response.Body.Close()
	var failure struct{ Error *Error }
	if err := json.NewDecoder(io.LimitReader(response.Body, maxBody)).Decode(&failure); err != nil || failure.Error == nil {
		return nil, Errorf(Failed, "the agent answered %s", response.Status)
	}
	return nil, failure.Error
}

func (c *Client) unreachable(err error) error {
	if explained, ok := errors.AsType[*Error](err); ok { // from a custom transport
		return explained
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	var op *net.OpError
	if errors.Is(err, fs.ErrPermission) {
		return Errorf(Unreachable, "only root may use the agent at %s", c.socket).WithHint("Run the command as root.")
	}
	if errors.As(err, &op) && op.Op == "dial" {
		return Errorf(Unreachable, "no agent answers at %s: %v", c.socket, op.Err).
			WithHint("Start it with `systemctl start vmctl` or `vmctl node run`. If it runs, give the path of its socket with --socket.")
	}
	if withURL, ok := errors.AsType[*url.Error](err); ok { // the URL is internal
		err = withURL.Err
	}
	return Errorf(Unreachable, "the agent at %s did not answer: %v", c.socket, err)
}

// resourcePath returns the URL path of a named resource, usually a guest. It rejects names such as
// "..", which the server would treat as path navigation.
func resourcePath(collection, name, rest string) (string, error) {
	if name == "" || name == "." || name == ".." {
		return "", Errorf(NotFound, "no guest is named %q", name).WithHint("`vmctl vm ls` lists them.")
	}
	return "/v1/" + collection + "/" + url.PathEscape(name) + rest, nil
}

// callVM sends in as JSON to the URL of a named resource, usually a guest, and decodes the response
// into out.
func (c *Client) callVM(ctx context.Context, method, collection, name, rest string, in, out any) error {
	path, err := resourcePath(collection, name, rest)
	if err != nil {
		return err
	}
	return c.call(ctx, method, path, in, out)
}

// Status returns the status summary of the node, the cluster and the guests.
func (c *Client) Status(ctx context.Context) (out Status, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/status", nil, &out)
}

// HA returns each guest's owner and lease, as the agent's node sees them.
func (c *Client) HA(ctx context.Context) (out HAStatus, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/ha", nil, &out)
}

// Why explains why a guest does or does not run on this node.
func (c *Client) Why(ctx context.Context, guestName string) (out FailoverExplanation, err error) {
	return out, c.callVM(ctx, http.MethodGet, "ha", guestName, "", nil, &out)
}

// Promote performs a manual failover of a guest to this node.
func (c *Client) Promote(ctx context.Context, guestName string, confirmPeerOff bool) (out VM, err error) {
	in := map[string]bool{"confirm_peer_off": confirmPeerOff}
	return out, c.callVM(ctx, http.MethodPost, "ha", guestName, "/promote", in, &out)
}

// Init creates a cluster with this node as its first member.
func (c *Client) Init(ctx context.Context, clusterName string) (out Cluster, err error) {
	return c.InitListening(ctx, clusterName, "")
}

// InitListening is like Init, and names the address on which the node listens for other nodes.
func (c *Client) InitListening(ctx context.Context, clusterName, listen string) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/init", initRequest{Name: clusterName, Listen: listen}, &out)
}

// NewToken creates a join token.
func (c *Client) NewToken(ctx context.Context) (out JoinToken, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/token", nil, &out)
}

// Join adds this node to the cluster of the node at the given address.
func (c *Client) Join(ctx context.Context, memberAddr, token string) (out Cluster, err error) {
	return c.JoinWith(ctx, JoinRequest{Addr: memberAddr, Token: token})
}

// JoinWith is like Join, with all options.
func (c *Client) JoinWith(ctx context.Context, in JoinRequest) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/join", in, &out)
}

// Cluster returns the cluster's configuration and members.
func (c *Client) Cluster(ctx context.Context) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/cluster", nil, &out)
}

// Leave removes this node from its cluster.
func (c *Client) Leave(ctx context.Context) (out Departure, err error) {
	err = c.call(ctx, http.MethodDelete, "/v1/cluster", nil, &out)
	return out, err
}

// AddWitness enrolls the cluster with the witness at addr.
func (c *Client) AddWitness(ctx context.Context, addr, token string) (out Witness, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/witness", map[string]string{"addr": addr, "token": token}, &out)
}

// RemoveWitness removes the witness from the cluster.
func (c *Client) RemoveWitness(ctx context.Context) error {
	return c.call(ctx, http.MethodDelete, "/v1/witness", nil, nil)
}

// SetMode changes the tiebreaker that decides on failover when a node is unreachable.
func (c *Client) SetMode(ctx context.Context, change ModeChange) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/cluster/mode", change, &out)
}

// SetLease changes the lease duration.
func (c *Client) SetLease(ctx context.Context, leaseSeconds float64) (out Cluster, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/cluster/lease", LeaseChange{Seconds: leaseSeconds}, &out)
}

// CheckFence queries the peer's power state through this node's fencing device.
func (c *Client) CheckFence(ctx context.Context) (out FenceCheck, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/cluster/fence/check", nil, &out)
}

// VMs lists all guests.
func (c *Client) VMs(ctx context.Context) (out []VM, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/vms", nil, &out)
}

// VM returns the named guest.
func (c *Client) VM(ctx context.Context, name string) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodGet, "vms", name, "", nil, &out)
}

// Create creates a guest from a YAML or JSON spec.
func (c *Client) Create(ctx context.Context, guestSpec []byte) (out VM, err error) {
	return c.sendSpec(ctx, http.MethodPost, "/v1/vms"+c.query(nil), guestSpec, nil)
}

// Change updates a guest's spec with the fields of a partial spec in YAML or JSON.
func (c *Client) Change(ctx context.Context, guestName string, partialSpec []byte) (VM, error) {
	path, err := resourcePath("vms", guestName, "")
	if err != nil {
		return VM{}, err
	}
	return c.sendSpec(ctx, http.MethodPatch, path+c.query(nil), partialSpec, nil)
}

func (c *Client) sendSpec(ctx context.Context, method, path string, body []byte, header http.Header) (out VM, err error) {
	ctx, stop := c.withLivenessCheck(ctx)
	defer stop()
	response, err := c.open(ctx, method, path, bytes.NewReader(body), header)
	if err != nil {
		return out, err
	}
	defer response.Body.Close()
	return out, c.decode(response.Body, &out)
}

// Act starts, stops, kills, resets, pauses or unpauses a guest. The timeout limits how long a stop
// may take before the guest is killed; 0 means the default.
func (c *Client) Act(ctx context.Context, guestName string, verb LifecycleOperation, stopTimeout time.Duration) (out VM, err error) {
	params := url.Values{}
	if stopTimeout > 0 {
		params.Set("timeout", strconv.FormatFloat(stopTimeout.Seconds(), 'f', -1, 64))
	}
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, "/"+string(verb)+c.query(params), nil, &out)
}

// query encodes params as a query string, and adds force=true if c.Force is set.
func (c *Client) query(params url.Values) string {
	if c.Force {
		if params == nil {
			params = url.Values{}
		}
		params.Set("force", "true")
	}
	if len(params) == 0 {
		return ""
	}
	return "?" + params.Encode()
}

// Remove deletes a guest, its disks and its replica. With force it kills a running guest, and
// proceeds even if the partner is unreachable.
func (c *Client) Remove(ctx context.Context, guestName string, force bool) error {
	return c.callVM(ctx, http.MethodDelete, "vms", guestName, fmt.Sprintf("?force=%t", force), nil, nil)
}

// Calls have no timeout, because operations such as copying a large image can take arbitrarily
// long. Instead, a waiting client pings the agent every defaultPingInterval, and allows the same
// time for the response. The call fails after maxMissedPings consecutive pings go unanswered.
const (
	defaultPingInterval = 10 * time.Second
	maxMissedPings      = 2
)

// withLivenessCheck returns a context that is canceled if the agent accepts connections but does
// not respond, as when it hangs or is suspended. stop cancels the context and waits for the ping
// goroutine to exit.
func (c *Client) withLivenessCheck(ctx context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		ticker := time.NewTicker(c.pingInterval)
		defer ticker.Stop()
		for missed := 0; missed < maxMissedPings; {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			}
			if c.isResponsive(ctx) {
				missed = 0
			} else {
				missed++
			}
		}
		cancel(Errorf(Unreachable, "the agent at %s does not answer", c.socket).
			WithHint("The agent hangs or is stopped; see its log. The command may or may not have taken effect."))
	}()
	return ctx, func() { cancel(nil); <-done }
}

// IsPing reports whether a request is a liveness ping.
func IsPing(r *http.Request) bool { return r.URL.Path == "/v1" }

// isResponsive reports whether the agent returns any HTTP response to a ping.
func (c *Client) isResponsive(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, c.pingInterval)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://vmctl/v1", nil)
	if err != nil {
		return false
	}
	response, err := c.http.Do(request)
	if err != nil {
		return false
	}
	response.Body.Close()
	return true
}
