package web

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"time"

	"github.com/coder/websocket"

	"vmctl/node/api"
	"vmctl/node/task"
)

// proxyToAgent forwards a call to the agent's socket, and redacts the response unless the caller is
// an administrator.
func (s *Server) proxyToAgent(w http.ResponseWriter, r *http.Request, who Principal) {
	// Buffer the request body, because net/http closes it as soon as the response begins.
	if !api.IsUpload(r) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
		if err != nil {
			writeError(w, http.StatusBadRequest, api.Errorf(api.Usage, "read the request: %v", err))
			return
		}
		r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	}
	proxy := httputil.ReverseProxy{
		Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return s.DialSocket(ctx, s.Socket)
		}},
		FlushInterval: -1, ErrorLog: slog.NewLogLogger(s.Log.Handler(), slog.LevelDebug),
		Rewrite: func(p *httputil.ProxyRequest) {
			p.SetURL(&url.URL{Scheme: "http", Host: "vmctl"})
			p.Out.Header = http.Header{
				"Connection": p.Out.Header["Connection"], "Upgrade": p.Out.Header["Upgrade"],
				api.NodeHeader: p.In.Header[api.NodeHeader], api.DetachHeader: p.In.Header[api.DetachHeader], api.StartHeader: p.In.Header[api.StartHeader],
				api.ImageFallbackHeader: p.In.Header[api.ImageFallbackHeader], api.IfGuestHeader: p.In.Header[api.IfGuestHeader],
			}
			api.SetCaller(p.In.Context(), p.Out.Header)
		},
		ModifyResponse: func(response *http.Response) error {
			if !who.Role.May(api.Administer) && strings.HasSuffix(response.Header.Get("Content-Type"), "json") {
				values := json.NewDecoder(response.Body)
				response.Body, response.ContentLength = &redactingReader{Closer: response.Body, redactor: s.redactorFor(who.Role), values: values}, -1
				response.Header.Del("Content-Length")
			}
			return nil
		},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			writeError(w, http.StatusBadGateway, api.Errorf(api.Unreachable, "the agent does not answer: %v", err))
		},
	}
	api.SuperviseUpload(proxy.ServeHTTP)(w, r)
}

// serveGuestConsole connects a WebSocket to a guest's screen or serial console.
func (s *Server) serveGuestConsole(w http.ResponseWriter, r *http.Request, _ Principal) {
	socket, err := websocket.Accept(w, r, nil) // the default options reject a WebSocket from another origin
	if err != nil {
		return // Accept has sent the error response
	}
	defer socket.CloseNow()
	agent := s.agentClient()
	defer agent.Close()
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	open := agent.Console
	if strings.HasSuffix(r.Pattern, "/screen") {
		open = func(ctx context.Context, name string) (io.ReadWriteCloser, error) {
			return api.OpenScreen(ctx, agent, name)
		}
	}
	guest, err := open(ctx, r.PathValue("vm"))
	if err != nil {
		reason := api.AsError(err).Message
		_ = socket.Close(websocket.StatusNormalClosure, strings.ToValidUTF8(reason[:min(len(reason), 120)], ""))
		return
	}
	defer guest.Close()
	defer context.AfterFunc(ctx, func() { guest.Close() })()
	browser := websocket.NetConn(ctx, socket, websocket.MessageBinary)
	defer task.Start(ctx, func(context.Context) { _, _ = io.Copy(guest, browser); cancel() })()
	defer task.Start(ctx, func(ctx context.Context) { // ping the browser, or a client that went to sleep would keep its connection forever
		task.Every(ctx, 20*time.Second, func() {
			pingCtx, done := context.WithTimeout(ctx, time.Minute)
			defer done()
			if socket.Ping(pingCtx) != nil {
				cancel()
			}
		})
	})()
	_, _ = io.Copy(browser, guest)
	_ = browser.Close()
}
