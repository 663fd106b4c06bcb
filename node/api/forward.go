package api

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// showTimeout limits how long the node that owns a guest may take to answer a forwarded request
	// for the guest's status. After that, this node answers from what it knows itself.
	showTimeout = 2 * time.Second
	// ownerCheckInterval is how often this node checks that the other node is still reachable while it
	// waits for that node to serve a forwarded request. The check is needed because a connection to
	// a dead host does not close by itself.
	ownerCheckInterval = 500 * time.Millisecond
)

// forwardToOwner returns a handler that forwards the request to another node if that owns the
// guest, and calls local otherwise. If the owner does not respond, a request to show the guest falls
// back to this node's view.
func (b *Backend) forwardToOwner(local http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(forwardedHeader) != "" {
			local(w, r)
			return
		}
		peer, err := b.Router.Route(r.PathValue("vm"))
		show := r.Method == http.MethodGet && strings.Count(r.URL.Path, "/") == 3
		switch {
		case err != nil && !show:
			b.writeError(w, r, err)
		case err != nil || peer == nil:
			local(w, r)
		case show:
			b.showFromOwner(w, r, peer, local)
		default:
			route := func() (http.RoundTripper, error) { return b.Router.Route(r.PathValue("vm")) }
			b.forward(w, r, b.proxy(peer), "the owner of the guest", route)
		}
	}
}

// forwardToChosen is like forwardToOwner, for any node.
func (b *Backend) forwardToChosen(choose func(*Backend, *http.Request) string, local http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		node := choose(b, r)
		if r.Header.Get(forwardedHeader) != "" || node == "" || node == b.Node {
			local(w, r)
			return
		}
		route := func() (http.RoundTripper, error) { return b.Router.RouteToNode(node) }
		if peer, err := route(); err != nil {
			b.writeError(w, r, err)
		} else {
			b.forward(w, r, b.proxy(peer), "node "+node, route)
		}
	}
}

func (b *Backend) proxy(peer http.RoundTripper) *httputil.ReverseProxy {
	return &httputil.ReverseProxy{
		Transport:     peer,
		FlushInterval: -1,
		ErrorLog:      slog.NewLogLogger(b.Log.Handler(), slog.LevelDebug),
		Rewrite: func(p *httputil.ProxyRequest) {
			p.SetURL(&url.URL{Scheme: "http", Host: "peer"})
			p.Out.Header.Set(forwardedHeader, b.Node)
		},
	}
}

// showFromOwner forwards a request to show a guest. If the owner's response fails or is incomplete,
// local serves the request instead.
func (b *Backend) showFromOwner(w http.ResponseWriter, r *http.Request, peer http.RoundTripper, local http.HandlerFunc) {
	ctx, cancel := context.WithTimeout(r.Context(), showTimeout)
	defer cancel()
	proxy := b.proxy(peer)
	proxy.ModifyResponse = func(response *http.Response) error {
		if response.StatusCode >= http.StatusInternalServerError {
			return fmt.Errorf("the owner answered %s", response.Status)
		}
		body, err := io.ReadAll(io.LimitReader(response.Body, maxBody))
		response.Body.Close()
		response.Body = io.NopCloser(bytes.NewReader(body))
		return err
	}
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, err error) {
		b.Log.Debug("cannot get the guest's state from its owner", "vm", r.PathValue("vm"), "error", err)
		local(w, r)
	}
	proxy.ServeHTTP(w, r.WithContext(ctx))
}

// forward proxies a request to another node, and aborts the request once route reports that node
// unreachable.
func (b *Backend) forward(w http.ResponseWriter, r *http.Request, proxy *httputil.ReverseProxy, destination string, route func() (http.RoundTripper, error)) {
	// Buffer the request body first. net/http closes it when the response starts, and a proxy that
	// was still reading the body would then abort the request.
	if !IsUpload(r) {
		body, err := readBody(r)
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		r = r.Clone(r.Context())
		r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	}
	ctx, cancel := context.WithCancelCause(r.Context())
	watched := make(chan struct{})
	go func() { defer close(watched); watchRoute(ctx, route, cancel) }()
	defer func() { cancel(nil); <-watched }()
	var hasDialed, hasConnected atomic.Bool
	trace := &httptrace.ClientTrace{GetConn: func(string) { hasDialed.Store(true) }, GotConn: func(httptrace.GotConnInfo) { hasConnected.Store(true) }}
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, err error) {
		if cause := context.Cause(ctx); cause != nil {
			err = cause
		}
		hint := "The command may or may not have taken effect."
		if hasDialed.Load() && !hasConnected.Load() {
			hint = "The command has had no effect. That node may have just failed or be restarting, so run it again in a few seconds."
		}
		b.writeError(w, r, Errorf(Unreachable, "forward the request to %s: %v", destination, err).WithHint("%s See `vmctl cluster status`.", hint))
	}
	proxy.ServeHTTP(w, r.WithContext(httptrace.WithClientTrace(ctx, trace)))
}

// watchRoute calls cancel when two consecutive calls of route fail.
func watchRoute(ctx context.Context, route func() (http.RoundTripper, error), cancel context.CancelCauseFunc) {
	ticker := time.NewTicker(ownerCheckInterval)
	defer ticker.Stop()
	for failures := 0; ; {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if _, err := route(); err == nil {
			failures = 0
		} else if failures++; failures == 2 {
			cancel(err)
			return
		}
	}
}

// NodeHeader names the node that must serve a request, whichever node receives it.
const NodeHeader = "Vmctl-Node"

func (b *Backend) forwardToNode(local http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name := r.Header.Get(NodeHeader)
		if name == "" || name == b.Node {
			r.Header.Del(NodeHeader) // the request may still be forwarded to a guest's owner
			local.ServeHTTP(w, r)
			return
		}
		peer, err := b.Router.RouteToNode(name)
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		proxy := b.proxy(peer)
		proxy.Rewrite = func(p *httputil.ProxyRequest) { p.SetURL(&url.URL{Scheme: "http", Host: "peer"}) }
		SuperviseUpload(func(w http.ResponseWriter, r *http.Request) {
			b.forward(w, r, proxy, "node "+name, func() (http.RoundTripper, error) { return b.Router.RouteToNode(name) })
		})(w, r)
	})
}

// NewClientWithTransport returns a client that reaches an agent through transport. name appears in errors.
func NewClientWithTransport(name string, transport http.RoundTripper) *Client {
	return newClient(name, transport)
}

// OnNode returns a client whose calls are served by the named node. It fails if the agent cannot reach that node.
func (c *Client) OnNode(ctx context.Context, nodeName string) (*Client, error) {
	addressed := *c
	addressed.node = nodeName
	_, err := addressed.HA(ctx)
	return &addressed, err
}
