package api

import (
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strconv"
	"sync"
	"time"

	"vmctl/node/throttle"
	"vmctl/vm/wait"
)

// RequestQueues holds three queues ("lanes") that limit concurrent API calls: one for reads, one for
// long-lived streams and one for changes. A flood of one kind of call thus does not delay the
// others. docs/reference/limits.md documents the limits.
type RequestQueues struct {
	Reads   *throttle.RequestQueue
	Streams *throttle.RequestQueue // events, logs, serial consoles and VNC
	Changes *throttle.RequestQueue
	Uploads *throttle.RequestQueue // nil for clients that may not upload
}

// MaxBody is the maximum request body size of a call that changes state. MaxOtherBody applies to
// all other calls.
const (
	MaxBody      = maxBody
	MaxOtherBody = 4 << 10
)

// streamRoutes matches the calls with long-lived responses, including the web console's WebSockets
// under /lines/. Lanes.For uses it only to classify a request, so its handlers never run.
var streamRoutes = sync.OnceValue(func() *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("GET /lines/{vm}/{line}", http.NotFoundHandler())
	for _, route := range Routes() {
		if route.longLived {
			mux.Handle(route.Pattern, http.NotFoundHandler())
		}
	}
	return mux
})

// For returns the admission queue for the request's class: read, stream or change.
func (l RequestQueues) For(r *http.Request) *throttle.RequestQueue {
	if IsUpload(r) && l.Uploads != nil {
		return l.Uploads
	}
	if _, pattern := streamRoutes().Handler(r); pattern != "" {
		return l.Streams
	}
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		return l.Reads
	}
	return l.Changes
}

// socketLanes returns the queues that limit concurrent calls on the agent's Unix socket. The queues
// are long, because a script that uses the socket directly may not retry a call that is rejected. A
// single client that makes one call at a time is never delayed.
func socketLanes() RequestQueues {
	base := throttle.RequestQueueLimits{
		Active: throttle.ConcurrencyLimit{PerClient: 64, Total: 256}, Queued: throttle.ConcurrencyLimit{PerClient: 512, Total: 1024}, Timeout: time.Minute,
		Workers: 3, IdleFactor: 2, MaxWorkerTime: 50 * time.Millisecond, MaxBodyBytes: MaxOtherBody,
	}
	reads, streams, changes := base, base, base
	reads.Active = throttle.ConcurrencyLimit{PerClient: 16, Total: 32}
	reads.MaxWorkerTime, reads.Bandwidth, reads.WriteTimeout = time.Second, 32<<20, time.Minute
	streams.Bandwidth = 16 << 20 // streams have no write timeout, because output piped to a pager may stay unread indefinitely
	changes.MaxBodyBytes = MaxBody
	return RequestQueues{
		Reads: throttle.NewRequestQueue(reads), Streams: throttle.NewRequestQueue(streams),
		Changes: throttle.NewRequestQueue(changes), Uploads: NewUploadQueue(),
	}
}

// NewUploadQueue returns the admission queue for uploads.
func NewUploadQueue() *throttle.RequestQueue {
	few := throttle.ConcurrencyLimit{PerClient: 2, Total: 4}
	return throttle.NewRequestQueue(throttle.RequestQueueLimits{Active: few, Queued: few, Timeout: 5 * time.Second, Workers: 1, StreamsBody: true})
}

// LimitSocket limits the connections and concurrent calls on the agent's Unix socket, and returns
// the listener that the server must use. Each process counts as one client. Calls from the agent's
// own process are exempt: they come from the web console, which applies its own limits.
func LimitSocket(server *http.Server, listener net.Listener) net.Listener {
	return limitSocket(server, listener, socketLanes(), throttle.RateLimitKeyOfProcess(os.Getpid()))
}

func limitSocket(server *http.Server, listener net.Listener, lanes RequestQueues, exempt string) net.Listener {
	next := server.Handler
	server.MaxHeaderBytes = 32 << 10
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		client := throttle.RateLimitKeyOfRequest(r.Context())
		if client == exempt || IsPing(r) { // a ping must be answered while the client's real call is queued
			defer throttle.PreventConnEviction(r.Context())()
			next.ServeHTTP(w, r)
		} else if err := lanes.For(r).Serve(w, r, client, next); err != nil {
			Refuse(w, err)
		}
	})
	table := &throttle.ConnLimiter{Limit: throttle.ConcurrencyLimit{PerClient: 1024, Total: 2048}}
	return table.LimitServer(server, listener)
}

// Refuse writes the error response for a request that an admission queue rejected.
func Refuse(w http.ResponseWriter, admissionErr error) {
	failure := Errorf(Unreachable, "%v", admissionErr).WithHint("Nothing was changed. Try again in a moment.")
	if errors.Is(admissionErr, throttle.ErrBadRequestBody) {
		failure = Errorf(Usage, "%v", admissionErr)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(throttle.RefusalHTTPStatus(w, admissionErr))
	_ = json.NewEncoder(w).Encode(map[string]*Error{"error": failure}) // the client may be gone
}

// overloadRetryTimeout limits how long a client retries a call that an overloaded agent rejects.
const overloadRetryTimeout = 2 * time.Minute

// do sends a request and retries while the agent is overloaded. Retrying is safe even for calls
// that change state, because the agent rejects a call before it executes any part of it.
func (c *Client) do(request *http.Request) (*http.Response, error) {
	for began := time.Now(); ; {
		response, err := c.http.Do(request)
		if err != nil || response.StatusCode != http.StatusTooManyRequests && response.StatusCode != http.StatusServiceUnavailable {
			return response, err
		}
		seconds, err := strconv.ParseUint(response.Header.Get("Retry-After"), 10, 16)
		delay := time.Duration(seconds)*time.Second + rand.N(time.Second)
		if err != nil || time.Since(began)+delay > overloadRetryTimeout || request.Body != nil && request.GetBody == nil {
			return response, nil
		}
		response.Body.Close()
		if !wait.Sleep(request.Context(), delay) {
			return nil, request.Context().Err()
		}
		if request = request.Clone(request.Context()); request.Body != nil {
			if request.Body, err = request.GetBody(); err != nil {
				return nil, err
			}
		}
	}
}
