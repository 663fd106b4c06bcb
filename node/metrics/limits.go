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
	lane := throttle.NewLane(throttle.Limits{
		Active: throttle.Limit{PerClient: 2, Total: 4}, Queued: throttle.Limit{PerClient: 64, Total: 128}, Timeout: 5 * time.Second,
		Workers: 1, Rest: 3, Hold: time.Second, Bandwidth: 8 << 20, Stall: 10 * time.Second,
	})
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := lane.Serve(w, r, throttle.SourceOf(r.Context()), next); err != nil {
			http.Error(w, err.Error(), throttle.Status(w, err))
		}
	})
	table := &throttle.ConnTable{Limit: throttle.Limit{PerClient: 64, Total: 256}, Inbound: 64 << 10}
	return table.Guard(server, listener)
}
