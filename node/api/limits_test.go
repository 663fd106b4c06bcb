package api

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"vmctl/node/throttle"
	"vmctl/store/bubbletest"
)

// handlerTransport is an http.RoundTripper that calls a handler directly.
type handlerTransport http.HandlerFunc

func (serve handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	serve(w, r)
	return w.Result(), nil
}

func TestClientRetriesWhenOverloaded(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		refusals := []error{throttle.ErrClientLimit, throttle.ErrOverloaded}
		client := newClient("agent", handlerTransport(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/v1" {
				return
			}
			if r.Method == http.MethodGet {
				Refuse(w, throttle.ErrOverloaded)
				return
			}
			body, _ := io.ReadAll(r.Body)
			if len(refusals) > 0 {
				Refuse(w, refusals[0])
				refusals = refusals[1:]
				return
			}
			_, _ = w.Write(body)
		}))
		if v, err := client.Create(t.Context(), []byte(`{"name":"web"}`)); err != nil || v.Name != "web" {
			t.Errorf("after two refusals: %q, %v", v.Name, err)
		}
		if _, err := client.Status(t.Context()); err == nil || AsError(err).Code != Unreachable || !strings.Contains(err.Error(), "too many requests") {
			t.Errorf("after endless refusals: %v", err)
		}
	})
}

// numberedBackend serves the events 1 to last, and three guests.
type numberedBackend struct {
	StatusReporter
	GuestViewer
	last uint64
}

func (n numberedBackend) Events(_ context.Context, filter EventFilter) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for i := filter.After + 1; i <= n.last && yield(Event{Sequence: i}, nil); i++ {
		}
	}
}

func (numberedBackend) List(context.Context) ([]VM, error) {
	return []VM{{Name: "a"}, {Name: "b"}, {Name: "c"}}, nil
}

func numberedAgent(last uint64) http.Handler {
	n := numberedBackend{last: last}
	backend := panickingBackend()
	backend.Status, backend.Viewer = n, n
	return backend.Handler()
}

func TestClientPagesEvents(t *testing.T) {
	for _, test := range []struct {
		events   uint64
		requests int
	}{{0, 1}, {eventPageSize, 2}, {2*eventPageSize + 1, 3}} {
		agent, requests, last := numberedAgent(test.events), 0, uint64(0)
		client := newClient("agent", handlerTransport(func(w http.ResponseWriter, r *http.Request) {
			requests++
			agent.ServeHTTP(w, r)
		}))
		err := client.Events(t.Context(), EventFilter{}, func(e Event) error {
			if last++; e.Sequence != last {
				return fmt.Errorf("event %d in place of %d", e.Sequence, last)
			}
			return nil
		})
		if err != nil || last != test.events || requests != test.requests {
			t.Errorf("%+v: %d events in %d requests: %v", test, last, requests, err)
		}
	}
}

func TestListsArePaged(t *testing.T) {
	for query, want := range map[string]string{
		"": "abc", "limit=2": "ab", "offset=1&limit=1": "b", "offset=1&limit=18446744073709551615": "bc", "offset=9": "", "limit=-1": "400",
	} {
		w := httptest.NewRecorder()
		numberedAgent(0).ServeHTTP(w, httptest.NewRequest("GET", "/v1/vms?"+query, nil))
		var list []VM
		got := ""
		if json.Unmarshal(w.Body.Bytes(), &list) != nil {
			got = fmt.Sprint(w.Code)
		}
		for _, v := range list {
			got += v.Name
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}

func TestRefusalsAreShort(t *testing.T) {
	for _, test := range []struct{ path, body, want string }{
		{"/v1/vms", strings.Repeat("name: x\n", 1000), "already defined"},
		{"/v1/cluster/init", `{"` + strings.Repeat("x", 100_000) + `":1}`, "unknown field"},
		{"/v1/cluster/init", "[" + strings.Repeat("{},", 300_000) + "{}]", "more than 20000"},
		{"/v1/" + strings.Repeat("x", 30_000), "", "unknown API call"},
	} {
		w := httptest.NewRecorder()
		numberedAgent(0).ServeHTTP(w, httptest.NewRequest("POST", test.path, strings.NewReader(test.body)))
		if w.Body.Len() > 10_000 || !strings.Contains(w.Body.String(), test.want) {
			t.Errorf("want %q, got %d bytes: %.200s", test.want, w.Body.Len(), w.Body)
		}
	}
}

// TestFullLaneRefuses checks on a real socket that a full admission queue rejects calls, while the
// liveness ping and the calls in other queues are still served.
func TestFullLaneRefuses(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/events" {
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
	})}
	lanes := socketLanes()
	lanes.Streams = throttle.NewRequestQueue(throttle.RequestQueueLimits{Active: throttle.ConcurrencyLimit{PerClient: 1, Total: 2}, Workers: 1})
	listener = limitSocket(server, listener, lanes, "nobody")
	var serving sync.WaitGroup
	defer serving.Wait()
	defer server.Close()
	serving.Go(func() { _ = server.Serve(listener) })
	client := NewClient(path)
	defer client.Close()
	for _, step := range []struct {
		method, path string
		status       int
	}{{"GET", "/v1/events", 200}, {"GET", "/v1/vms/web/logs", 429}, {"GET", "/v1", 200}, {"GET", "/v1/vms/logs", 200}, {"POST", "/v1/vms/web/kill", 200}} {
		request, _ := http.NewRequestWithContext(t.Context(), step.method, "http://vmctl"+step.path, nil)
		response, err := client.http.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		if response.StatusCode != step.status || (response.Header.Get("Retry-After") != "") != (step.status == 429) {
			t.Errorf("%+v: %s, %v", step, response.Status, response.Header)
		}
	}
}
