package throttle

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

func enter(t *testing.T, g *fairSemaphore, client string) func() {
	t.Helper()
	leave, err := g.Enter(t.Context(), client)
	if err != nil {
		t.Fatal(err)
	}
	return leave
}

func TestClientsTakeTurns(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fairSemaphore{Active: ConcurrencyLimit{1, 1}, Queued: ConcurrencyLimit{9, 9}, Timeout: time.Hour}
		leave := enter(t, g, "a")
		var order []string
		for _, client := range []string{"a", "a", "a", "b", "c", "b"} {
			go func() {
				defer enter(t, g, client)()
				order = append(order, client)
			}()
			synctest.Wait()
		}
		leave()
		synctest.Wait()
		if got := strings.Join(order, ""); got != "abcaba" || len(g.clients)+g.active+g.queued != 0 {
			t.Errorf("served in the order %s, remaining clients %v", got, g.clients)
		}
	})
}

func TestSemaphoreRefuses(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fairSemaphore{Active: ConcurrencyLimit{1, 2}, Queued: ConcurrencyLimit{1, 2}, Timeout: time.Second}
		ask := func(ctx context.Context, client string, want error) {
			if _, err := g.Enter(ctx, client); !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", client, err, want)
			}
		}
		var waiting sync.WaitGroup
		leaveA := enter(t, g, "a")
		waiting.Go(func() { ask(t.Context(), "a", ErrClientLimit) }) // times out
		synctest.Wait()
		ask(t.Context(), "a", ErrClientLimit) // its queue is full
		leaveB := enter(t, g, "b")
		waiting.Go(func() { ask(t.Context(), "c", ErrOverloaded) })
		synctest.Wait()
		ask(t.Context(), "d", ErrOverloaded)
		g.mu.Lock()
		if g.queued != 2 {
			t.Error("a refusal for a full queue waited for the timeout")
		}
		g.mu.Unlock()
		waiting.Wait()
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		ask(gone, "e", context.Canceled)
		leaveA()
		leaveA()
		leaveB()
		if len(g.clients) != 0 || g.active != 0 || g.queued != 0 {
			t.Errorf("the semaphore is not empty: clients %v, %d active, %d queued", g.clients, g.active, g.queued)
		}
	})
}

// flood sends requests from 50 goroutines for 10 s of simulated time.
func flood(t *testing.T, queue *RequestQueue, handler http.HandlerFunc) {
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(10*time.Second, cancel)
	var clients sync.WaitGroup
	for range 50 {
		clients.Go(func() {
			for ctx.Err() == nil {
				_ = queue.Serve(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "GET", "/", nil), "a", handler)
			}
		})
	}
	clients.Wait()
}

func testQueue(bandwidth int) *RequestQueue {
	queue := NewRequestQueue(RequestQueueLimits{
		Active: ConcurrencyLimit{8, 8}, Queued: ConcurrencyLimit{99, 99}, Timeout: time.Hour,
		Workers: 2, IdleFactor: 3, MaxWorkerTime: 100 * time.Millisecond, MaxBodyBytes: 16, Bandwidth: bandwidth,
	})
	queue.cpuTime = func() time.Duration { return time.Duration(time.Now().UnixNano()) }
	return queue
}

func TestQueueLimitsCPUTime(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var served atomic.Int64
		flood(t, testQueue(0), func(http.ResponseWriter, *http.Request) { <-time.After(10 * time.Millisecond); served.Add(1) })
		if n := served.Load(); n < 500 || n > 502 { // the limits allow half a CPU
			t.Errorf("served %d requests of 10 ms in 10 s, want about 500", n)
		}
	})
}

// Requests that wait for a hung QEMU do not keep other requests from being admitted.
func TestWaitingRequestsFreeTheirWorkers(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		queue := testQueue(0)
		queue.cpuTime = func() time.Duration { return 0 }
		var begun atomic.Int64
		flood(t, queue, func(_ http.ResponseWriter, r *http.Request) {
			if r.Context().Err() == nil {
				begun.Add(1)
			}
			<-r.Context().Done()
		})
		if begun.Load() != 8 {
			t.Errorf("%d requests in progress, want all 8 slots", begun.Load())
		}
	})
}

func TestQueueLimitsBandwidth(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var sent atomic.Int64
		answer := make([]byte, 100<<10)
		flood(t, testQueue(1<<20), func(w http.ResponseWriter, _ *http.Request) {
			n, _ := w.Write(answer)
			sent.Add(int64(n))
		})
		if n := sent.Load(); n < 10<<20 || n > 11<<20 {
			t.Errorf("sent %d bytes in 10 s, want 10 to 11 MiB", n)
		}
	})
}

func TestQueueLimitsBodies(t *testing.T) {
	for body, want := range map[string]error{"short": nil, strings.Repeat("x", 17): ErrBadRequestBody} {
		w := httptest.NewRecorder()
		echo := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) })
		err := testQueue(0).Serve(w, httptest.NewRequest("POST", "/", strings.NewReader(body)), "a", echo)
		if !errors.Is(err, want) || (w.Body.String() == body) != (want == nil) {
			t.Errorf("%s: %v, %q", body, err, w.Body)
		}
	}
}

// A bandwidth-limited response that is cut short by an agent shutdown does not look complete to the
// client.
func TestTruncatedResponseIsAnError(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		queue := testQueue(1)
		server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			stopped, stop := context.WithCancel(r.Context())
			defer stop()
			_ = queue.Serve(w, r.WithContext(stopped), "a", http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				stop()
				_, _ = w.Write(make([]byte, 2*paceChunkSize))
			}))
		}))
		server.EnableHTTP2 = http2
		server.StartTLS()
		defer server.Close()
		response, err := server.Client().Get(server.URL)
		if err == nil {
			_, err = io.ReadAll(response.Body)
			response.Body.Close()
		}
		if err == nil {
			t.Errorf("HTTP/2 %t: a truncated response was read without an error", http2)
		}
	}
}

func TestOneHandshakeAtATime(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		limiter := &ConnLimiter{Limit: ConcurrencyLimit{9, 9}}
		signing := &fairSemaphore{Active: ConcurrencyLimit{1, 1}, Queued: ConcurrencyLimit{9, 9}, Timeout: time.Hour}
		var conns []*conn
		var begun atomic.Int64
		for range 3 {
			raw := &fakeConn{ip: "192.0.2.1"}
			c := &conn{Conn: raw, entry: limiter.Track(raw)}
			conns = append(conns, c)
			go func() {
				if c.beginHandshake(signing) == nil {
					begun.Add(1)
				}
			}()
			synctest.Wait()
		}
		for i, step := range []func(){func() {}, func() { _, _ = conns[0].Write(nil) }, func() { conns[1].Close() }} {
			step()
			if synctest.Wait(); begun.Load() != int64(i+1) {
				t.Errorf("step %d: %d handshakes", i, begun.Load())
			}
		}
	})
}

// fakeConn is a connection that records whether it was closed.
type fakeConn struct {
	net.Conn
	ip     string
	closed bool
}

func (r *fakeConn) RemoteAddr() net.Addr        { return &net.TCPAddr{IP: net.ParseIP(r.ip)} }
func (r *fakeConn) Write(p []byte) (int, error) { return len(p), nil }
func (r *fakeConn) Close() error                { r.closed = true; return nil }

func TestConnLimiterEvicts(t *testing.T) {
	limiter := &ConnLimiter{Limit: ConcurrencyLimit{3, 5}}
	var conns []*fakeConn
	var entries []*TrackedConn
	add := func(ips ...string) {
		for _, ip := range ips {
			conns = append(conns, &fakeConn{ip: ip})
			entries = append(entries, limiter.Track(conns[len(conns)-1]))
		}
	}
	want := func(why string, open ...int) {
		t.Helper()
		for i, c := range conns {
			if c.closed == slices.Contains(open, i) {
				t.Fatalf("%s: connection %d closed: %t", why, i, c.closed)
			}
		}
	}
	add("192.0.2.1", "2001:db8::1", "2001:db8::2", "2001:db8::3")
	entries[1].pin(1)
	add("2001:db8::4")
	want("a /64 loses its oldest connection that is not pinned", 0, 1, 3, 4)
	add("192.0.2.2", "192.0.2.3")
	want("the largest source pays for a full limiter", 0, 1, 4, 5, 6)
	entries[4].pin(1)
	add("2001:db8::5")
	want("a large source does not evict small ones", 0, 1, 4, 5, 6)
	entries[1].pin(-1)
	for range 2 {
		if !entries[0].addRequests(1) {
			t.Fatal("a second request was refused")
		}
	}
	want("a second request counts as a connection", 0, 4, 5, 6)
	for _, e := range entries[:7] {
		e.Untrack()
	}
	entries[0].addRequests(-1)
	if limiter.total != 0 || len(limiter.sources) != 0 {
		t.Errorf("the limiter is not empty: total %d, sources %v", limiter.total, limiter.sources)
	}
}

func TestHandshakesArePaced(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		limiter := &ConnLimiter{Limit: ConcurrencyLimit{99, 99}, HandshakesPerSecond: 100}
		var begun atomic.Int64
		for range 50 {
			e := limiter.Track(&fakeConn{ip: "192.0.2.1"})
			defer e.Untrack()
			go func() {
				if e.WaitUntilHandshakeAllowed() == nil {
					begun.Add(1)
				}
			}()
		}
		synctest.Wait()
		if err := limiter.Track(&fakeConn{ip: "192.0.2.2"}).WaitUntilHandshakeAllowed(); err != nil || begun.Load() != 20 {
			t.Errorf("another source waited for %d handshakes: %v", begun.Load(), err)
		}
	})
}

func TestLimiterIdentifiesLocalProcesses(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, RateLimitKeyOfRequest(r.Context())) })}
	listener = (&ConnLimiter{Limit: ConcurrencyLimit{1, 1}}).LimitServer(server, listener)
	var serving sync.WaitGroup
	defer serving.Wait()
	defer server.Close()
	serving.Go(func() { _ = server.Serve(listener) })
	conn, err := net.Dial("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "GET / HTTP/1.0\r\n\r\n")
	if answer, _ := io.ReadAll(conn); !strings.HasSuffix(string(answer), RateLimitKeyOfProcess(os.Getpid())) {
		t.Errorf("%q", answer)
	}
}
