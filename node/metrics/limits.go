package metrics

import (
	"net"
	"net/http"
	"time"

	"vmctl/node/throttle"
)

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
