package api

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// startPair starts two fake agents, of which the second owns the guest. c is a client of the first
// agent, and stop stops the second.
func startPair(t *testing.T) (first, second *fakeBackend, c *Client, stop func()) {
	first, second = &fakeBackend{vm: VM{Name: "web", State: "unknown", Node: "a"}}, &fakeBackend{vm: VM{Name: "web", State: "running", Node: "b"}}
	socket := filepath.Join(t.TempDir(), "b")
	stop = serveAt(t, second, socket)
	first.route = func(string) (http.RoundTripper, error) { return socketTransport(socket), nil }
	// The second agent claims that the first owns every guest, so a request that is forwarded twice
	// would show up there.
	back := socketTransport(serve(t, first))
	second.route = func(string) (http.RoundTripper, error) { return back, nil }
	return first, second, newTestClient(t, serve(t, first)), stop
}

func TestForwardedToOwnerOnce(t *testing.T) {
	first, second, c, _ := startPair(t)
	v, err := c.VM(t.Context(), "web")
	if err != nil || v.Node != "b" {
		t.Fatal(v, err)
	}
	if _, err := c.Act(t.Context(), "web", Stop, 2*time.Second); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Change(t.Context(), "web", []byte("cpus: 2")); err != nil {
		t.Fatal(err)
	}
	if err := c.Remove(t.Context(), "web", true); err != nil {
		t.Fatal(err)
	}
	want := "show web;stop web 2s;change web cpus: 2;remove web true"
	if got := strings.Join(second.recorded(), ";"); got != want {
		t.Errorf("the owner received %q", got)
	}
	if got := first.recorded(); len(got) != 0 {
		t.Errorf("the other node received %q", got)
	}
	second.err = Errorf(Conflict, "it is running").WithHint("stop it")
	_, err = c.Act(t.Context(), "web", Start, 0)
	var e *Error
	if !errors.As(err, &e) || *e != (Error{Code: Conflict, Message: "it is running", Hint: "stop it"}) {
		t.Errorf("the owner's refusal was returned as %v", err)
	}
}

func TestOwnerChecksTheConditionsOfARequest(t *testing.T) {
	_, second, c, _ := startPair(t)
	second.vm.Name = "web"
	second.vm.Run = true
	second.vm.Revision = "new"

	for condition, want := range map[string]Code{
		"name=web&run=true&revision=new": "", "name=web&revision=": "",
		"revision=old": Conflict, "name=db": Conflict, "run=false": Conflict, "exists=false": Conflict, "nmae=web": Usage,
	} {
		response, err := c.open(t.Context(), http.MethodPatch, "/v1/vms/web", strings.NewReader("{}"), http.Header{IfGuestHeader: {condition}})
		if err == nil {
			response.Body.Close()
		}
		if asErrorOrZero(err).Code != want {
			t.Errorf("%s: got %v, want the code %q", condition, err, want)
		}
	}
}

func TestOwnerUnreachable(t *testing.T) {
	first, second, c, stop := startPair(t)
	stop()
	v, err := c.VM(t.Context(), "web")
	if err != nil || v.Node != "a" || v.State != "unknown" {
		t.Errorf("show with a failing peer connection: %+v, %v", v, err)
	}
	if _, err := c.Act(t.Context(), "web", Stop, 0); asErrorOrZero(err).Code != Unreachable {
		t.Errorf("stop with a failing peer connection: %v", err)
	}
	first.route = func(string) (http.RoundTripper, error) { return nil, Errorf(Unreachable, "b is gone") }
	if v, err := c.VM(t.Context(), "web"); err != nil || v.Node != "a" {
		t.Errorf("show with the peer known to be unreachable: %+v, %v", v, err)
	}
	if _, err := c.Logs(t.Context(), "web", false); asErrorOrZero(err).Message != "b is gone" {
		t.Errorf("logs with the peer known to be unreachable: %v", err)
	}
	if got := second.recorded(); len(got) != 0 {
		t.Errorf("%q", got)
	}
}

// TestUnsentRequestHasHadNoEffect checks the time between an owner's failure and the moment at which it counts as unreachable.
func TestUnsentRequestHasHadNoEffect(t *testing.T) {
	first, _, c, stop := startPair(t)
	stop()
	if _, err := c.Act(t.Context(), "web", Start, 0); !strings.Contains(asErrorOrZero(err).Hint, "has had no effect") {
		t.Errorf("a refused connection gives %+v", asErrorOrZero(err))
	}
	first.route = func(string) (http.RoundTripper, error) {
		return &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			go func() { _, _ = far.Read(make([]byte, 4096)); far.Close() }()
			return near, nil
		}}, nil
	}
	if _, err := c.Act(t.Context(), "web", Start, 0); !strings.Contains(asErrorOrZero(err).Hint, "may or may not") {
		t.Errorf("a connection that ends after the request gives %+v", asErrorOrZero(err))
	}
}

// roundTripFunc adapts a function to http.RoundTripper, to script the peer's responses.
type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// truncatedBody is a response body that fails midway.
type truncatedBody struct{ io.Reader }

func newTruncatedBody(text string) io.ReadCloser {
	return truncatedBody{io.MultiReader(strings.NewReader(text), failingReader{})}
}

func (truncatedBody) Close() error { return nil }

type failingReader struct{}

func (failingReader) Read([]byte) (int, error) { return 0, io.ErrUnexpectedEOF }

func newResponse(status int, body io.ReadCloser) *http.Response {
	return &http.Response{StatusCode: status, Body: body, Header: http.Header{}, ProtoMajor: 1, ProtoMinor: 1, ContentLength: -1}
}

func TestOwnerFailsInMidFlight(t *testing.T) {
	first, _, c, _ := startPair(t)
	silent := func(r *http.Request) (*http.Response, error) { <-r.Context().Done(); return nil, r.Context().Err() }
	for name, peer := range map[string]roundTripFunc{
		"cut": func(*http.Request) (*http.Response, error) {
			return newResponse(200, newTruncatedBody(`{"name":"web","st`)), nil
		},
		"failing": func(*http.Request) (*http.Response, error) {
			return newResponse(502, io.NopCloser(strings.NewReader("x"))), nil
		},
		"silent": silent,
	} {
		first.route = func(string) (http.RoundTripper, error) { return peer, nil }
		v, err := c.VM(t.Context(), "web")
		if err != nil || v.Node != "a" {
			t.Errorf("%s: show returned %+v, %v", name, v, err)
		}
	}
	first.route = func(string) (http.RoundTripper, error) {
		return roundTripFunc(func(*http.Request) (*http.Response, error) {
			return newResponse(200, newTruncatedBody(`{"name":`)), nil
		}), nil
	}
	if _, err := c.Act(t.Context(), "web", Stop, 0); asErrorOrZero(err).Code != Unreachable {
		t.Errorf("stop with a truncated response: %v", err)
	}

	// A call is aborted if the peer becomes unreachable while serving it.
	asked := 0
	first.route = func(string) (http.RoundTripper, error) {
		if asked++; asked > 1 {
			return nil, Errorf(Unreachable, "b was not heard")
		}
		return roundTripFunc(silent), nil
	}
	if _, err := c.Act(t.Context(), "web", Stop, 0); asErrorOrZero(err).Code != Unreachable || !strings.Contains(err.Error(), "b was not heard") {
		t.Errorf("stop with a peer that stops responding: %v", err)
	}
}

// echoConsole returns a fake serial console that echoes each line in angle brackets, and closes on
// "off".
func echoConsole() (io.ReadWriteCloser, error) {
	here, guest := net.Pipe()
	go func() {
		defer guest.Close()
		// A line may arrive in pieces, because the server first sends the bytes that it has
		// buffered.
		for lines := bufio.NewScanner(guest); lines.Scan(); {
			if lines.Text() == "off" {
				return
			}
			if _, err := fmt.Fprintf(guest, "<%s>", lines.Text()); err != nil {
				return
			}
		}
	}()
	return here, nil
}

func TestConsole(t *testing.T) {
	first, second, elsewhere, _ := startPair(t)
	second.console = echoConsole
	first.console = echoConsole
	direct := &fakeBackend{console: echoConsole}
	for name, c := range map[string]*Client{"direct": newTestClient(t, serve(t, direct)), "through a node": elsewhere} {
		line, err := c.Console(t.Context(), "web")
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		buffer := make([]byte, 100)
		for _, word := range []string{"one", "two"} {
			if _, err := io.WriteString(line, word+"\n"); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			n, err := io.ReadFull(line, buffer[:5])
			if err != nil || string(buffer[:n]) != "<"+word+">" {
				t.Fatalf("%s: %q, %v", name, buffer[:n], err)
			}
		}
		if _, err := io.WriteString(line, "off\n"); err != nil {
			t.Fatal(err)
		}
		if n, err := line.Read(buffer); !errors.Is(err, io.EOF) && !errors.Is(err, net.ErrClosed) {
			t.Errorf("%s: reading the guest's end returned %d, %v; want it closed", name, n, err)
		}
		line.Close()
	}
	if got := strings.Join(append(first.recorded(), second.recorded()...), ";"); got != "console web" {
		t.Errorf("asked: %s", got)
	}
	second.err = Errorf(Conflict, "it is stopped")
	if _, err := elsewhere.Console(t.Context(), "web"); asErrorOrZero(err).Code != Conflict {
		t.Errorf("a console that is refused: %v", err)
	}
}

// TestConsoleEnds checks that the guest's console is released when the client disconnects and when
// the agent stops.
func TestConsoleEnds(t *testing.T) {
	here, guest := net.Pipe()
	f := &fakeBackend{console: func() (io.ReadWriteCloser, error) { return here, nil }}
	socket := filepath.Join(t.TempDir(), "s")
	stop := serveAt(t, f, socket)
	line, err := newTestClient(t, socket).Console(t.Context(), "web")
	if err != nil {
		t.Fatal(err)
	}
	line.Close()
	if _, err := guest.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("after the user disconnected: %v", err)
	}
	here, guest = net.Pipe()
	if line, err = newTestClient(t, socket).Console(t.Context(), "web"); err != nil {
		t.Fatal(err)
	}
	defer line.Close()
	stop()
	if _, err := guest.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("after the agent stopped: %v", err)
	}
	if _, err := line.Read(make([]byte, 1)); err == nil {
		t.Error("the user's end stays open")
	}
}

func TestEventsFollow(t *testing.T) {
	f := &fakeBackend{ended: make(chan struct{}), events: []Event{{Sequence: 1, Kind: "x", Time: exampleTime()}}}
	c := newTestClient(t, serve(t, f))
	ctx, cancel := context.WithCancel(t.Context())
	var got []Event
	err := c.Events(ctx, EventFilter{Follow: true, VM: "w&b", Since: time.Unix(5, 0)}, func(e Event) error {
		got = append(got, e)
		cancel()
		return nil
	})
	if !errors.Is(err, context.Canceled) || len(got) != 1 || got[0].Kind != "x" || !got[0].Time.Equal(exampleTime().Time) {
		t.Fatal(got, err)
	}
	<-f.ended // the server ends the stream when the client disconnects
	if want := `events "w&b" true false`; f.recorded()[0] != want {
		t.Errorf("%s, want %s", f.recorded()[0], want)
	}
}

func TestEventStreamErrors(t *testing.T) {
	f := &fakeBackend{ended: make(chan struct{}), events: []Event{{Sequence: 1}, {}}, failAt: 2, err: Errorf(Failed, "the log is damaged")}
	socket := filepath.Join(t.TempDir(), "s")
	stop := serveAt(t, f, socket)
	c := newTestClient(t, socket)
	seen := 0
	err := c.Events(t.Context(), EventFilter{}, func(Event) error { seen++; return nil })
	if asErrorOrZero(err).Message != "the log is damaged" || seen != 1 {
		t.Errorf("an error after %d events: %v", seen, err)
	}
	f.failAt = 0
	err = c.Events(t.Context(), EventFilter{Follow: true}, func(e Event) error {
		if e.Sequence == 0 {
			go stop()
		}
		return nil
	})
	if asErrorOrZero(err).Code != Unreachable {
		t.Errorf("the agent stopped while a client followed events: %v", err)
	}
}

// MoveDisk simulates relocating the disk "my disk" and rejects all other disks. With Force it fails
// midway.
func (f *fakeBackend) MoveDisk(_ context.Context, name, disk string, options DiskMoveOptions, onProgress func(DiskMove)) (DiskMove, error) {
	if disk != "my disk" {
		return DiskMove{}, Errorf(NotFound, "no disk %s", disk)
	}
	m := DiskMove{VM: name, Disk: disk, To: options.Directory, Format: options.Format, State: DiskCopying}
	onProgress(m)
	if options.Force {
		return m, Errorf(Failed, "in the middle")
	}
	m.State = DiskMoved
	return m, nil
}

// TestMoveDiskIsForwardedToOwner checks that a relocation reaches the owner through the other node,
// with a disk name that needs URL escaping.
func TestMoveDiskIsForwardedToOwner(t *testing.T) {
	_, _, c, _ := startPair(t)
	updates := 0
	onProgress := func(DiskMove) error { updates++; return nil }
	last, err := c.MoveDisk(t.Context(), "web", "my disk", DiskMoveOptions{Directory: "/srv", Format: "raw"}, onProgress)
	if err != nil || last.State != DiskMoved || last.Disk != "my disk" || last.To != "/srv" || last.Format != "raw" || updates != 2 {
		t.Errorf("%+v after %d progress updates: %v", last, updates, err)
	}
	if _, err := c.MoveDisk(t.Context(), "web", "my disk", DiskMoveOptions{Force: true}, onProgress); err == nil || AsError(err).Message != "in the middle" {
		t.Errorf("a failing disk relocation: %v", err)
	}
	for _, disk := range []string{"other", "", "..", "a/../b"} {
		if _, err := c.MoveDisk(t.Context(), "web", disk, DiskMoveOptions{}, onProgress); err == nil || AsError(err).Code != NotFound {
			t.Errorf("disk %q: %v", disk, err)
		}
	}
}

// fakeMigrator sends five progress updates and then succeeds.
type fakeMigrator struct{ options MigrationOptions }

func (m *fakeMigrator) Migrate(ctx context.Context, name string, options MigrationOptions, onProgress func(Migration)) (Migration, error) {
	m.options = options
	for range 5 {
		onProgress(Migration{VM: name, Phase: "pre-copy"})
		select {
		case <-ctx.Done():
			return Migration{}, context.Cause(ctx)
		case <-time.After(20 * time.Millisecond):
		}
	}
	return Migration{VM: name, Phase: MigrationDone}, nil
}

// TestMigrateIsForwardedToOwner checks that a forwarded request runs to completion after its
// response has started streaming.
func TestMigrateIsForwardedToOwner(t *testing.T) {
	_, second, c, _ := startPair(t)
	migrator := &fakeMigrator{}
	second.migrator = migrator
	updates := 0
	last, err := c.Migrate(t.Context(), "web", MigrationOptions{Protect: true}, func(Migration) error { updates++; return nil })
	if err != nil || last.Phase != MigrationDone || updates != 6 || !migrator.options.Protect {
		t.Errorf("%+v after %d progress updates, with %+v: %v", last, updates, migrator.options, err)
	}
}

func (f *fakeBackend) Migrate(ctx context.Context, name string, options MigrationOptions, onProgress func(Migration)) (Migration, error) {
	return f.migrator.Migrate(ctx, name, options, onProgress)
}
