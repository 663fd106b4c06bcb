package metrics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"vmctl/node/throttle"
	"vmctl/vm/wait"
)

// Server serves Prometheus metrics on a TCP address or a unix socket.
type Server struct {
	Addr   string // such as 127.0.0.1:9743, or the absolute path of a socket
	Source StatusAndUsageSource
	Alarm  func(on bool, text string) // raises or clears the alarm that the address cannot be bound
	Log    *slog.Logger
}

// CheckListenAddr validates a value for Server.Addr.
func CheckListenAddr(addr string) error {
	if filepath.IsAbs(addr) {
		return nil
	}
	_, port, err := net.SplitHostPort(addr)
	if err != nil || port == "" || port == "0" {
		return fmt.Errorf("%q is neither an address such as 127.0.0.1:9743 nor the absolute path of a socket", addr)
	}
	return nil
}

// newScrapeHandler returns a handler that serves the source's current metrics at /metrics.
func newScrapeHandler(source StatusAndUsageSource, log *slog.Logger) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collector{source})
	mux := http.NewServeMux()
	// Partial metrics are better than none, so errors are only logged.
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{
		ErrorHandling: promhttp.ContinueOnError, ErrorLog: errorLog{log}, MaxRequestsInFlight: 4,
	}))
	return mux
}

type errorLog struct{ log *slog.Logger }

// Println implements promhttp.Logger.
func (l errorLog) Println(args ...any) {
	l.log.Warn("metrics are incomplete", "error", strings.TrimSpace(fmt.Sprintln(args...)))
}

// listenRetryInterval is how often binding the address is retried.
const listenRetryInterval = 2 * time.Second

// Run serves metrics until ctx is done. It keeps retrying an address that cannot be bound yet.
func (s *Server) Run(ctx context.Context) {
	for ctx.Err() == nil {
		err := s.serve(ctx)
		if err != nil && ctx.Err() == nil {
			s.Alarm(true, "cannot serve metrics: "+err.Error())
		}
		wait.Sleep(ctx, listenRetryInterval)
	}
}

func (s *Server) serve(ctx context.Context) error {
	listener, err := s.listen(ctx)
	if err != nil {
		return err
	}
	s.Alarm(false, "")
	server := &http.Server{
		Handler:           newScrapeHandler(s.Source, s.Log),
		ReadHeaderTimeout: 10 * time.Second, ReadTimeout: 10 * time.Second, WriteTimeout: 30 * time.Second, IdleTimeout: 5 * time.Minute,
		MaxHeaderBytes: 16 << 10, BaseContext: func(net.Listener) context.Context { return ctx },
	}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	return server.Serve(limit(server, listener))
}

func (s *Server) listen(ctx context.Context) (net.Listener, error) {
	var config net.ListenConfig
	if !filepath.IsAbs(s.Addr) {
		return config.Listen(ctx, "tcp", s.Addr)
	}
	if info, err := os.Lstat(s.Addr); err == nil && info.Mode().Type() != os.ModeSocket {
		return nil, fmt.Errorf("%s exists and is not a socket", s.Addr)
	}
	if conn, err := net.DialTimeout("unix", s.Addr, time.Second); err == nil {
		conn.Close()
		return nil, fmt.Errorf("another program listens at %s", s.Addr)
	}
	if err := os.Remove(s.Addr); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	listener, err := config.Listen(ctx, "unix", s.Addr)
	if err != nil {
		return nil, err
	}
	const socketMode = 0o660 // lets root grant access to a scraper's group
	return listener, errors.Join(os.Chmod(s.Addr, socketMode))
}

// limit applies the connection and request limits that docs/reference/limits.md documents to the
// metrics server. It returns the listener that the server must use.
func limit(server *http.Server, listener net.Listener) net.Listener {
	next := server.Handler
	lane := throttle.NewRequestQueue(throttle.RequestQueueLimits{
		Active: throttle.ConcurrencyLimit{PerClient: 2, Total: 4}, Queued: throttle.ConcurrencyLimit{PerClient: 64, Total: 128}, Timeout: 5 * time.Second,
		Workers: 1, IdleFactor: 3, MaxWorkerTime: time.Second, Bandwidth: 8 << 20, WriteTimeout: 10 * time.Second,
	})
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := lane.Serve(w, r, throttle.RateLimitKeyOfRequest(r.Context()), next); err != nil {
			http.Error(w, err.Error(), throttle.RefusalHTTPStatus(w, err))
		}
	})
	table := &throttle.ConnLimiter{Limit: throttle.ConcurrencyLimit{PerClient: 64, Total: 256}, InboundBytesPerSecond: 64 << 10}
	return table.LimitServer(server, listener)
}
