package api

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
	"vmctl/vm/wait/waittest"
)

func TestEveryCallReachesItsBackend(t *testing.T) {
	f := &fakeBackend{vm: VM{Name: "web", State: "running"}}
	c := newTestClient(t, serve(t, f))
	ctx := t.Context()
	value := func(_ any, err error) error { return err }
	for _, test := range []struct {
		call func() error
		want string
	}{
		{func() error { return value(c.Status(ctx)) }, "status"},
		{func() error { return value(c.HA(ctx)) }, "ha"},
		{func() error { return value(c.Why(ctx, "web")) }, "why web"},
		{func() error { return value(c.Promote(ctx, "web", true)) }, "promote web true"},
		{func() error { return value(c.Promote(ctx, "web", false)) }, "promote web false"},
		{func() error { return value(c.Init(ctx, "shop")) }, "init shop"},
		{func() error { return value(c.NewToken(ctx)) }, "token"},
		{func() error { return value(c.Join(ctx, "b:1", "T")) }, "join b:1 T"},
		{func() error { return value(c.Cluster(ctx)) }, "cluster"},
		{func() error { _, err := c.Leave(ctx); return err }, "leave"},
		{func() error { return value(c.AddWitness(ctx, "w:1", "T")) }, "witness w:1 T"},
		{func() error { return c.RemoveWitness(ctx) }, "no witness"},
		{func() error { return errOnly(c.Maintenance(ctx, true)) }, "maintenance true"},
		{func() error { return errOnly(c.DrainProgress(ctx)) }, "emptying"},
		{func() error { return c.RemoveKept(ctx, "web", 7, true) }, "remove kept web 7 true"},
		{func() error { return errOnly(c.Shutdown(ctx)) }, "shutdown"},
		{func() error { return errOnly(c.NotifyTest(ctx)) }, "notify test"},
		{func() error { return value(c.VMs(ctx)) }, "list"},
		{func() error { return value(c.VM(ctx, "web")) }, "show web"},
		{func() error { return value(c.VM(ctx, "a/../b?c#d")) }, "show a/../b?c#d"},
		{func() error { return value(c.Create(ctx, []byte("{name: web, memory: 1G}"))) }, "create web 1G"},
		{func() error { return value(c.Create(ctx, []byte(`{"name":"web","memory":"1G"}`))) }, "create web 1G"},
		{func() error { return value(c.Change(ctx, "web", []byte("cpus: 2"))) }, "change web cpus: 2"},
		{func() error { return value(c.Act(ctx, "web", Start, 0)) }, "start web 0s"},
		{func() error { return value(c.Act(ctx, "web", Stop, 1500*time.Millisecond)) }, "stop web 1.5s"},
		{func() error { return value(withForce(c).Create(ctx, []byte("{name: web, memory: 1G}"))) }, "create web 1G by force"},
		{func() error { return value(withForce(c).Change(ctx, "web", []byte("cpus: 2"))) }, "change web cpus: 2 by force"},
		{func() error { return value(withForce(c).Act(ctx, "web", Start, time.Second)) }, "start web 1s by force"},
		{func() error { return value(c.Act(ctx, "web", Kill, 0)) }, "kill web 0s"},
		{func() error { return value(c.ResizeDisk(ctx, "web", "disk0", "+1G")) }, "resize web disk0 +1G"},
		{func() error { return value(withForce(c).ResizeDisk(ctx, "web", "a/b", "1G")) }, "resize web a/b 1G by force"},
		{func() error { return value(c.Act(ctx, "web", Reset, 0)) }, "reset web 0s"},
		{func() error { return value(c.Act(ctx, "web", Pause, 0)) }, "pause web 0s"},
		{func() error { return value(c.Act(ctx, "web", Unpause, 0)) }, "unpause web 0s"},
		{func() error { return c.Remove(ctx, "web", false) }, "remove web false"},
		{func() error { return c.Remove(ctx, "web", true) }, "remove web true"},
		{func() error { return c.Events(ctx, EventFilter{VM: "web"}, nil) }, `events "web" false true`},
	} {
		f.calls = nil
		if err := test.call(); err != nil {
			t.Errorf("%s: %v", test.want, err)
		}
		if got := f.recorded(); len(got) != 1 || strings.ReplaceAll(got[0], "GiB", "G") != test.want {
			t.Errorf("got %q, want %q", got, test.want)
		}
	}
}

func TestVMRoundTrip(t *testing.T) {
	want := exampleVM()
	f := &fakeBackend{vm: want}
	got, err := newTestClient(t, serve(t, f)).VM(t.Context(), "web")
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%v\n got %+v\nwant %+v", err, got, want)
	}
}

func TestCodesAndStatus(t *testing.T) {
	f := &fakeBackend{}
	socket := serve(t, f)
	for code, status := range map[Code]int{
		Failed: 500, Usage: 400, NotFound: 404, Conflict: 409, Unreachable: 502, Unsafe: 403, "newer": 500,
	} {
		f.err = fmt.Errorf("wrapped: %w", Errorf(code, "it is %s", "so").WithHint("do %s", "that"))
		response, body := rawRequest(t, socket, http.MethodGet, "/v1/vms/web", "")
		want := fmt.Sprintf(`{"error":{"code":%q,"message":"it is so","hint":"do that"}}`+"\n", code)
		if response.StatusCode != status || body != want || response.Header.Get("Content-Type") != "application/json" {
			t.Errorf("%s: %d %s", code, response.StatusCode, body)
		}
		_, err := newTestClient(t, socket).VM(t.Context(), "web")
		var e *Error
		if !errors.As(err, &e) || *e != (Error{Code: code, Message: "it is so", Hint: "do that"}) {
			t.Errorf("%s was returned as %+v", code, err)
		}
	}
	for _, plain := range []struct {
		err  error
		code Code
	}{{io.ErrUnexpectedEOF, Failed}, {&specs.SpecError{Problems: specs.Problems{{Text: "x"}}}, Usage}, {context.DeadlineExceeded, Failed}} {
		f.err = plain.err
		_, err := newTestClient(t, socket).VM(t.Context(), "web")
		if AsError(err).Code != plain.code {
			t.Errorf("%v was returned as %+v", plain.err, err)
		}
	}
}

func TestBadRequests(t *testing.T) {
	f := &fakeBackend{}
	socket := serve(t, f)
	big := strings.Repeat("x", maxBody+1)
	for _, test := range []struct {
		method, path, body string
		status             int
		say                string
	}{
		{"POST", "/v1/cluster/init", `{"name":"a","nmae":"b"}`, 400, "nmae"},
		{"POST", "/v1/cluster/init", `{"name":"a"} {"name":"b"}`, 400, "text after"},
		{"POST", "/v1/cluster/init", ``, 400, "EOF"},
		{"POST", "/v1/cluster/init", `[]`, 400, "cannot unmarshal"},
		{"POST", "/v1/cluster/init", `{"name":"` + big + `"}`, 400, "too large"},
		{"POST", "/v1/cluster/join", `{"addr":1}`, 400, "addr"},
		{"POST", "/v1/witness", `{`, 400, "EOF"},
		{"POST", "/v1/ha/web/promote", `{"confirm":true}`, 400, "confirm"},
		{"POST", "/v1/vms", "name: web\ncpuz: 2\n", 400, "cpuz"},
		{"POST", "/v1/vms", "", 400, "empty"},
		{"POST", "/v1/vms", "name: a\n---\nname: b\n", 400, "second YAML document"},
		{"POST", "/v1/vms", "\x00\xff", 400, ""},
		{"POST", "/v1/vms", "name: " + big, 400, "too large"},
		{"POST", "/v1/vms", "a: &a [*a, *a]\n", 400, ""},
		{"PATCH", "/v1/vms/web", big + "x", 400, "too large"},
		{"POST", "/v1/vms/web/stop?timeout=-1", "", 400, "timeout"},
		{"POST", "/v1/vms/web/stop?timeout=NaN", "", 400, "timeout"},
		{"POST", "/v1/vms/web/stop?timeout=1e9", "", 400, "timeout"},
		{"POST", "/v1/vms/web/stop?timeout=long", "", 400, "timeout"},
		{"GET", "/v1/events?since=yesterday", "", 400, "yesterday"},
		{"POST", "/v1/vms/web/console", "", 400, "Upgrade"},
		{"GET", "/", "", 404, "unknown API call"},
		{"GET", "/v1", "", 404, "unknown API call"},
		{"GET", "/v2/vms", "", 404, "unknown API call"},
		{"PUT", "/v1/vms", "", 404, "PUT /v1/vms"},
		{"GET", "/v1/vms/web/stop", "", 404, "unknown API call"},
		{"POST", "/v1/vms/web/explode", "", 404, "explode"},
		{"DELETE", "/v1/status", "", 404, "unknown API call"},
	} {
		response, body := rawRequest(t, socket, test.method, test.path, test.body)
		var failure struct{ Error *Error }
		if err := json.Unmarshal([]byte(body), &failure); err != nil || failure.Error == nil {
			t.Errorf("%s %s: the body is not a JSON error: %q", test.method, test.path, body)
			continue
		}
		if response.StatusCode != test.status || !strings.Contains(failure.Error.Message, test.say) {
			t.Errorf("%s %s: %d %q", test.method, test.path, response.StatusCode, failure.Error.Message)
		}
	}
	if got := f.recorded(); len(got) != 0 {
		t.Errorf("the backend was called: %q", got)
	}
}

// TestDotSegmentNamesAreRejected checks that an empty name, "." or ".." cannot turn into a
// different call. A redirected POST would become a GET that succeeds.
func TestDotSegmentNamesAreRejected(t *testing.T) {
	f := &fakeBackend{vm: VM{Name: "start"}}
	c := newTestClient(t, serve(t, f))
	for _, name := range []string{"", ".", ".."} {
		_, act := c.Act(t.Context(), name, Start, 0)
		_, show := c.VM(t.Context(), name)
		_, why := c.Why(t.Context(), name)
		_, change := c.Change(t.Context(), name, nil)
		_, logs := c.Logs(t.Context(), name, false)
		_, console := c.Console(t.Context(), name)
		for i, err := range []error{act, show, why, change, logs, console, c.Remove(t.Context(), name, true)} {
			if asErrorOrZero(err).Code != NotFound {
				t.Errorf("%q, call %d: %v", name, i, err)
			}
		}
	}
	if err := c.call(t.Context(), http.MethodPost, "/v1/vms//start", nil, nil); err == nil {
		t.Error("a redirect was treated as success")
	}
	if got := f.recorded(); len(got) != 0 {
		t.Errorf("the backend was called: %q", got)
	}
}

// asErrorOrZero is like AsError, but returns a zero Error if err is nil.
func asErrorOrZero(err error) *Error {
	if err == nil {
		return &Error{}
	}
	return AsError(err)
}

func TestNoAgent(t *testing.T) {
	c := newTestClient(t, filepath.Join(t.TempDir(), "none"))
	_, err := c.Status(t.Context())
	if e := asErrorOrZero(err); e.Code != Unreachable || !strings.Contains(e.Hint, "vmctl node run") {
		t.Fatalf("%+v", e)
	}
}

// TestAgentStopsDuringCall checks that a call interrupted by the agent's shutdown fails, even if
// the call has no result.
func TestAgentStopsDuringCall(t *testing.T) {
	f := &fakeBackend{block: make(chan struct{})}
	socket := filepath.Join(t.TempDir(), "s")
	stop := serveAt(t, f, socket)
	failed := make(chan error, 1)
	go func() { _, err := newTestClient(t, socket).Act(t.Context(), "web", Stop, 0); failed <- err }()
	waittest.Poller{Interval: time.Millisecond, Timeout: time.Minute}.Until(t, "the call to arrive", func() bool { return len(f.recorded()) > 0 })
	stop()
	if e := asErrorOrZero(<-failed); e.Code != Unreachable {
		t.Fatalf("%+v", e)
	}

	f = &fakeBackend{err: context.Canceled}
	request, err := http.NewRequestWithContext(canceledContext(t), http.MethodDelete, "http://a/v1/cluster", nil)
	if err != nil {
		t.Fatal(err)
	}
	answer := &recorder{header: http.Header{}}
	f.backend().Handler().ServeHTTP(answer, request)
	if answer.status != http.StatusBadGateway {
		t.Fatalf("an interrupted call was answered with %d", answer.status)
	}
}

func canceledContext(t *testing.T) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	return ctx
}

type recorder struct {
	header http.Header
	status int
	body   bytes.Buffer
}

func (r *recorder) Header() http.Header         { return r.header }
func (r *recorder) WriteHeader(status int)      { r.status = status }
func (r *recorder) Write(p []byte) (int, error) { return r.body.Write(p) }

func TestHandlerBugFailsOnlyOneCall(t *testing.T) {
	f := &fakeBackend{vm: VM{Name: "web", Spec: math.NaN()}}
	socket := serve(t, f)
	c := newTestClient(t, socket)
	if _, err := c.VM(t.Context(), "web"); asErrorOrZero(err).Code != Failed {
		t.Errorf("a value that cannot be encoded as JSON: %v", err)
	}
	f.console = nil // makes the console handler panic, because it calls this nil function
	if _, err := c.Console(t.Context(), "web"); asErrorOrZero(err).Code != Failed || strings.Contains(err.Error(), "goroutine") {
		t.Errorf("a panic: %v", err)
	}
	f.vm = VM{Name: "web"}
	if _, err := c.VM(t.Context(), "web"); err != nil {
		t.Errorf("after a panic: %v", err)
	}
}

// rawRequest sends a request without using Client, and returns the response and its body.
func rawRequest(t *testing.T, socket, method, path, body string) (*http.Response, string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), method, "http://a"+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	response, err := socketTransport(socket).RoundTrip(request)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response, string(data)
}

// withForce returns a copy of c with Force set.
func withForce(c *Client) *Client {
	f := *c
	f.Force = true
	return &f
}

func errOnly(_ any, err error) error { return err }

func TestChangesWaitForAdoption(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		adopted := make(chan struct{})
		handler := (&Backend{Adopted: adopted, Log: slog.New(slog.DiscardHandler)}).Handler()
		answered := make(chan string, 2)
		for _, method := range []string{http.MethodPost, http.MethodGet} {
			go func() {
				handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(method, "/v1/unknown", nil))
				answered <- method
			}()
		}
		synctest.Wait()
		if first := <-answered; first != http.MethodGet || len(answered) > 0 {
			t.Fatalf("before the adoption, %s and %d more requests were answered", first, len(answered))
		}
		close(adopted)
		<-answered
	})
}

func TestUnknownCallAdvisesAnUpgrade(t *testing.T) {
	_, err := newTestClient(t, serve(t, &fakeBackend{})).Act(t.Context(), "web", "explode", 0)
	failure := asErrorOrZero(err)
	if failure.Code != NotFound || !strings.Contains(failure.Hint, "too old") {
		t.Errorf("%+v", failure)
	}
}
