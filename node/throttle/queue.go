package throttle

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"
)

// RequestQueueLimits holds the limits for one class of HTTP requests.
type RequestQueueLimits struct {
	Active, Queued ConcurrencyLimit // maximum numbers of requests in progress and of waiting requests
	Timeout        time.Duration    // maximum wait for an Active slot, and again for one of the Workers

	// These fields limit CPU use to Workers/(1+IdleFactor) CPUs. Each request takes one of the
	// Workers until the first byte of its response, or at most for MaxWorkerTime, since it may just
	// be waiting for QEMU or another node. That worker then stays idle for IdleFactor times the CPU
	// time that the request used.
	Workers, IdleFactor int
	MaxWorkerTime       time.Duration

	MaxBodyBytes int           // maximum request body size in bytes
	StreamsBody  bool          // the handler reads the body, which has no limit on size or rate
	Bandwidth    int           // bytes per second for all responses; 0 is unlimited
	WriteTimeout time.Duration // a write of the response that takes longer aborts the request; 0 disables this
	Anonymous    bool          // clients are not authenticated, so their connections may be closed mid-request in favour of others
}

const (
	smallBody     = 4 << 10  // a body up to this size is read before the request is admitted
	largeBody     = 64 << 10 // only a few requests with a larger body may run at once
	bodyTimeout   = 30 * time.Second
	paceChunkSize = 32 << 10 // the bandwidth limit is applied to pieces of a response of this size
	flushCost     = 1 << 10  // each flush counts as this many bytes against the bandwidth limit, to reflect its CPU cost
)

// ErrBadRequestBody is wrapped by errors for a request body that is too large or incomplete.
var ErrBadRequestBody = errors.New("read the request")

// RequestQueue is the admission queue for one class of HTTP requests. It limits their concurrency, CPU
// time, body size and response bandwidth.
type RequestQueue struct {
	limits                RequestQueueLimits
	slots, workers, large fairSemaphore
	bandwidth             *rate.Limiter
	cpuTime               func() time.Duration
}

// NewRequestQueue returns an empty admission queue with the given limits.
func NewRequestQueue(limits RequestQueueLimits) *RequestQueue {
	l := &RequestQueue{
		limits: limits, cpuTime: processCPUTime, bandwidth: rate.NewLimiter(rate.Inf, 0),
		slots:   fairSemaphore{Active: limits.Active, Queued: limits.Queued, Timeout: limits.Timeout},
		large:   fairSemaphore{Active: ConcurrencyLimit{2, 4}, Queued: limits.Active, Timeout: limits.Timeout},
		workers: fairSemaphore{Active: ConcurrencyLimit{limits.Workers, limits.Workers}, Queued: limits.Active, Timeout: limits.Timeout},
	}
	if limits.Bandwidth > 0 {
		l.bandwidth = rate.NewLimiter(rate.Limit(limits.Bandwidth), max(limits.Bandwidth, paceChunkSize))
	}
	return l
}

func processCPUTime() time.Duration {
	var used unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &used) // Linux always has this clock
	return time.Duration(used.Nano())
}

// Serve passes a client's request to next once it is admitted. If Serve returns an error, next was
// not called and nothing was written, so the caller must send the refusal.
func (l *RequestQueue) Serve(w http.ResponseWriter, r *http.Request, clientKey string, next http.Handler) error {
	// Read a small body before admission. A client that then withholds the body occupies only its
	// connection, which can be evicted, and not a request slot.
	early := l.limits.MaxBodyBytes <= smallBody || r.ContentLength >= 0 && r.ContentLength <= smallBody
	if early && !l.limits.StreamsBody {
		if _, err := l.readBody(w, r); err != nil {
			return err
		}
	}
	leave, err := l.slots.Enter(r.Context(), clientKey)
	if err != nil {
		return err
	}
	defer leave()
	if !l.limits.Anonymous {
		defer PreventConnEviction(r.Context())()
	}
	if l.limits.StreamsBody {
		if e := entryOf(r.Context()); e != nil {
			e.uploads.Add(1)
			defer e.uploads.Add(-1)
		}
	} else if !early {
		release := func() {}
		if r.ContentLength < 0 || r.ContentLength > largeBody {
			leave, err := l.large.Enter(r.Context(), clientKey)
			if err != nil {
				return err
			}
			defer leave()
			release = leave
		}
		size, err := l.readBody(w, r)
		if err != nil {
			return err
		}
		if size <= largeBody {
			release()
		}
	}
	releaseWorker, err := l.acquireWorker(r.Context(), clientKey)
	if err != nil {
		return err
	}
	defer releaseWorker()
	paced := &pacedWriter{ResponseWriter: w, ctx: r.Context(), queue: l, releaseWorker: releaseWorker}
	next.ServeHTTP(paced, r)
	if paced.dropped.Load() {
		abort(w) // the client must not mistake a truncated response for a complete one
	}
	return nil
}

// abort ends a request without completing its response: HTTP/1 closes the connection, and HTTP/2
// resets the stream.
func abort(w http.ResponseWriter) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0)) // fails only on a closed connection
}

func (l *RequestQueue) readBody(w http.ResponseWriter, r *http.Request) (size int, err error) {
	if r.ContentLength == 0 {
		return 0, nil
	}
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Now().Add(bodyTimeout)) // fails only on a closed connection
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, int64(l.limits.MaxBodyBytes)))
	if err != nil {
		return 0, fmt.Errorf("%w: %w", ErrBadRequestBody, err)
	}
	_ = control.SetReadDeadline(time.Time{})
	r.Body = io.NopCloser(bytes.NewReader(body))
	return len(body), nil
}

// acquireWorker waits for a worker, one of the tokens that limit the CPU use of requests. The
// caller calls done when its work is finished; the token becomes free after an idle period
// proportional to the CPU time used. done is idempotent.
func (l *RequestQueue) acquireWorker(ctx context.Context, client string) (done func(), err error) {
	leave, err := l.workers.Enter(ctx, client)
	if err != nil {
		return nil, err
	}
	began, before := time.Now(), l.cpuTime()
	rest := sync.OnceFunc(func() {
		// Wall time and process CPU time are both upper bounds on this request's CPU time.
		used := min(time.Since(began), l.cpuTime()-before)
		time.AfterFunc(time.Duration(l.limits.IdleFactor)*used, leave)
	})
	hold := time.AfterFunc(l.limits.MaxWorkerTime, rest)
	return sync.OnceFunc(func() { hold.Stop(); rest() }), nil
}

// RefusalHTTPStatus returns the HTTP status for an error from Serve, and sets Retry-After if a
// retry can help.
func RefusalHTTPStatus(w http.ResponseWriter, err error) int {
	if errors.Is(err, ErrBadRequestBody) {
		return http.StatusBadRequest
	}
	w.Header().Set("Retry-After", "1")
	if errors.Is(err, ErrClientLimit) {
		return http.StatusTooManyRequests
	}
	return http.StatusServiceUnavailable
}

// pacedWriter writes an HTTP response within the bandwidth limit of its request queue (RequestQueue).
type pacedWriter struct {
	http.ResponseWriter
	ctx           context.Context
	queue         *RequestQueue
	releaseWorker func()
	dropped       atomic.Bool
}

// Unwrap returns the underlying writer, for http.ResponseController.
func (p *pacedWriter) Unwrap() http.ResponseWriter { return p.ResponseWriter }

func (p *pacedWriter) Write(data []byte) (written int, err error) {
	p.releaseWorker()
	for len(data) > 0 && err == nil {
		part := data[:min(len(data), paceChunkSize)]
		data = data[len(part):]
		err = p.pace(len(part), func() error {
			n, err := p.ResponseWriter.Write(part)
			written += n
			return err
		})
	}
	return written, err
}

// FlushError flushes within the bandwidth limit. http.ResponseController calls it.
func (p *pacedWriter) FlushError() error {
	return p.pace(flushCost, http.NewResponseController(p.ResponseWriter).Flush)
}

func (p *pacedWriter) pace(cost int, write func() error) error {
	if !p.queue.bandwidth.AllowN(time.Now(), cost) {
		if err := p.queue.bandwidth.WaitN(p.ctx, cost); err != nil {
			p.dropped.Store(true)
			return err
		}
	}
	if stall := p.queue.limits.WriteTimeout; stall > 0 {
		// Set a deadline only for this write and clear it afterwards, because HTTP/2 resets a
		// stream at its deadline even when the stream is idle.
		control := http.NewResponseController(p.ResponseWriter)
		_ = control.SetWriteDeadline(time.Now().Add(stall))
		defer func() { _ = control.SetWriteDeadline(time.Time{}) }()
	}
	return write()
}
