package events

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/wait/waittest"
)

func writeTempFile(t *testing.T, name, text string, mode os.FileMode) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	// A child forked during the write would keep the file open for writing, and executing the file
	// would fail.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	if err := os.WriteFile(path, []byte(text), mode); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, mode); err != nil { // whatever the umask
		t.Fatal(err)
	}
	return path
}

var sampleDelivery = newDelivery("run-1", Event{Kind: "peer-lost", Severity: NotifySeverityAlarm, VM: "web", Node: "a", Message: "no word\nfor 3 s",
	Time: time.UnixMilli(1700000000123), State: AlarmOn}, 2)

// TestFlakyServer checks end to end, over TLS, that a server that first fails and drops the
// connection still receives all events, in order and signed.
func TestFlakyServer(t *testing.T) {
	var attempts atomic.Int64
	got := make(chan NotificationPayload, 10)
	problems := make(chan string, 10)
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch attempts.Add(1) {
		case 1:
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		case 2:
			panic(http.ErrAbortHandler) // drops the connection
		}
		body, _ := io.ReadAll(r.Body)
		mac := hmac.New(sha256.New, []byte("s3cret"))
		fmt.Fprintf(mac, "%s.%s", r.Header.Get("Vmctl-Timestamp"), body)
		var d NotificationPayload
		at, _ := strconv.ParseInt(r.Header.Get("Vmctl-Timestamp"), 10, 64)
		if err := json.Unmarshal(body, &d); err != nil || r.Method != http.MethodPost || r.Header.Get("Content-Type") != "application/json" ||
			r.Header.Get("Vmctl-Signature") != "sha256="+hex.EncodeToString(mac.Sum(nil)) || r.Header.Get("Vmctl-Delivery") != d.ID ||
			time.Since(time.Unix(at, 0)).Abs() > time.Minute {
			problems <- fmt.Sprintf("%v %v %s", err, r.Header, body)
		}
		got <- d
	}))
	defer server.Close()
	ca := writeTempFile(t, "ca", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})), 0o644)
	secret := writeTempFile(t, "secret", "s3cret\n", 0o600)
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, 0)
	n, err := NewNotifier(NotifyConfig{{Webhook: server.URL + "/hook?token=hidden", SecretFile: secret, CAFile: ca}}, nil, discardLog)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { n.Run(ctx) })
	n.Notify(Event{Kind: "peer-lost", Severity: NotifySeverityAlarm, Node: "a", State: AlarmOn, Message: "gone"})
	n.Notify(Event{Kind: "peer-lost", Severity: NotifySeverityInfo, Node: "a", State: AlarmOff, Message: "back"})
	for _, want := range []AlarmState{AlarmOn, AlarmOff} {
		select {
		case d := <-got:
			if d.State != want || d.Version != 1 || d.Node != "a" || d.Kind != "peer-lost" {
				t.Errorf("got %+v, want %s", d, want)
			}
		case p := <-problems:
			t.Fatal(p)
		case <-time.After(30 * time.Second):
			t.Fatal("no notification arrived")
		}
	}
	cancel()
	running.Wait()
	select {
	case p := <-problems:
		t.Error(p)
	default:
	}
}

func TestWebhookResponses(t *testing.T) {
	var elsewhere atomic.Int64
	other := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { elsewhere.Add(1) }))
	defer other.Close()
	release := make(chan struct{})
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch path := r.URL.Path; path {
		case "/slow":
			<-release
		case "/endless":
			w.WriteHeader(http.StatusOK)
			for r.Context().Err() == nil {
				if _, err := w.Write(make([]byte, 4096)); err != nil {
					return
				}
			}
		case "/busy":
			w.Header().Set("Retry-After", "7")
			w.WriteHeader(http.StatusTooManyRequests)
		default:
			code, _ := strconv.Atoi(path[1:])
			w.Header().Set("Location", other.URL)
			w.WriteHeader(code)
		}
	}))
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, 0)
	defer server.Close()
	defer close(release)
	ca := writeTempFile(t, "ca", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})), 0o644)
	for _, test := range []struct {
		path, ca string
		refused  bool
		says     string
		pause    time.Duration
		timeout  time.Duration
	}{
		{path: "/200", ca: ca}, {path: "/204", ca: ca}, {path: "/endless", ca: ca},
		{path: "/301", ca: ca, says: "does not follow redirects"},
		{path: "/302", ca: ca, says: "does not follow redirects"},
		{path: "/307", ca: ca, says: "does not follow redirects"},
		{path: "/308", ca: ca, says: "does not follow redirects"},
		{path: "/400", ca: ca, refused: true, says: "400"}, {path: "/413", ca: ca, refused: true}, {path: "/422", ca: ca, refused: true},
		{path: "/401", ca: ca, says: "401"}, {path: "/404", ca: ca, says: "404"}, {path: "/500", ca: ca, says: "500"},
		{path: "/busy", ca: ca, says: "429", pause: 7 * time.Second},
		{path: "/slow", ca: ca, says: "deadline exceeded", timeout: 2 * time.Second},
		{path: "/200", says: "certificate"}, // not signed by a system CA
	} {
		w, err := newWebhook(NotifyTarget{Webhook: server.URL + test.path + "?token=hidden", CAFile: test.ca, Timeout: test.timeout})
		if err != nil {
			t.Fatal(err)
		}
		err = w.send(t.Context(), sampleDelivery)
		good := test.says == "" && !test.refused
		if (err == nil) != good || errors.Is(err, errRefused) != test.refused || err != nil && !strings.Contains(err.Error(), test.says) {
			t.Errorf("%s: %v", test.path, err)
		}
		if a, _ := errors.AsType[retryAfterError](err); a.delay != test.pause {
			t.Errorf("%s: retry after %v", test.path, a.delay)
		}
		if strings.Contains(fmt.Sprint(err, w.name()), "hidden") {
			t.Errorf("the URL's secret is leaked: %v, %s", err, w.name())
		}
	}
	if elsewhere.Load() != 0 {
		t.Error("a redirect was followed")
	}
	// The certificate does not match the host name.
	wrong := strings.Replace(server.URL, "127.0.0.1", "localhost", 1)
	w, err := newWebhook(NotifyTarget{Webhook: wrong + "/200", CAFile: ca})
	if err != nil {
		t.Fatal(err)
	}
	if err := w.send(t.Context(), sampleDelivery); err == nil || !strings.Contains(err.Error(), "localhost") {
		t.Errorf("wrong name: %v", err)
	}
	w.url = "https://127.0.0.1:1/?token=hidden"
	if err := w.send(t.Context(), sampleDelivery); !errors.Is(err, syscall.ECONNREFUSED) || strings.Contains(err.Error(), "hidden") {
		t.Errorf("without a listener: %v", err)
	}
}

func TestHook(t *testing.T) {
	dir := t.TempDir()
	path := writeTempFile(t, "hook", "#!/bin/sh\ncd "+dir+"\ncat >input\nenv >environment\necho \"args:$*\" >arguments\n"+
		"cut -d' ' -f5 /proc/self/stat >group\necho $$ >pid\necho said; exit 3\n", 0o755)
	t.Setenv("AGENTS_OWN", "1")
	var log bytes.Buffer
	h, err := newHook(NotifyTarget{Exec: path}, slog.New(slog.NewTextHandler(&log, nil)))
	if err != nil {
		t.Fatal(err)
	}
	if err := h.send(t.Context(), sampleDelivery); err != nil {
		t.Fatal(err)
	}
	read := func(name string) string {
		data, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	var d NotificationPayload
	if err := json.Unmarshal([]byte(read("input")), &d); err != nil || d != sampleDelivery {
		t.Errorf("input %+v, %v", d, err)
	}
	for _, want := range []string{"VMCTL_ID=run-1\n", "VMCTL_KIND=peer-lost\n", "VMCTL_SEVERITY=alarm\n", "VMCTL_VM=web\n", "VMCTL_NODE=a\n",
		"VMCTL_MESSAGE=no word\nfor 3 s\n", "VMCTL_TIME=2023-11-14T22:13:20.123Z\n", "VMCTL_STATE=on\n", "VMCTL_REPEATED=2\n", "VMCTL_DROPPED=0\n"} {
		if !strings.Contains(read("environment"), want) {
			t.Errorf("the environment lacks %q: %s", want, read("environment"))
		}
	}
	if strings.Contains(read("environment"), "AGENTS_OWN") || read("arguments") != "args:\n" || read("group") != read("pid") {
		t.Errorf("environment %s, arguments %s, group %s, pid %s", read("environment"), read("arguments"), read("group"), read("pid"))
	}
	if !strings.Contains(log.String(), "output=said") || !strings.Contains(log.String(), "exit status 3") {
		t.Errorf("log %s", log.String())
	}
}

// TestHookIsKilled checks that a hanging program is killed with its children, both on timeout and
// on cancellation, and that a failure to start the program is retryable.
func TestHookIsKilled(t *testing.T) {
	for _, test := range []struct {
		name    string
		timeout time.Duration
		want    error
	}{{"timeout", time.Second, nil}, {"ctx", time.Minute, context.Canceled}} {
		child := filepath.Join(t.TempDir(), "child")
		path := writeTempFile(t, "hook", "#!/bin/sh\ntrap '' TERM\nsleep 1000 &\necho $! >"+child+"\nhead -c 100000 /dev/zero\nwait\n", 0o755)
		h, err := newHook(NotifyTarget{Exec: path, Timeout: test.timeout}, discardLog)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		var data []byte
		for timeout := test.timeout; len(data) == 0 && timeout <= time.Minute; timeout *= 2 { // the timeout may expire before the program starts
			h.timeout = timeout
			if test.want != nil {
				go func() {
					for began, _ := os.ReadFile(child); len(began) == 0 && ctx.Err() == nil; began, _ = os.ReadFile(child) {
						time.Sleep(5 * time.Millisecond)
					}
					cancel()
				}()
			}
			began := time.Now()
			if err := h.send(ctx, sampleDelivery); !errors.Is(err, test.want) || time.Since(began) > timeout+7*time.Second {
				t.Errorf("%s: %v after %v", test.name, err, time.Since(began))
			}
			data, _ = os.ReadFile(child)
		}
		cancel()
		pid, err := strconv.Atoi(strings.TrimSpace(string(data)))
		if err != nil {
			t.Fatal(err)
		}
		waittest.Poller{Interval: 5 * time.Millisecond, Timeout: 5 * time.Second}.UntilNil(t, func() error {
			if stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid)); err == nil && !bytes.Contains(stat, []byte(") Z ")) {
				return fmt.Errorf("%s: the child is still running: %s", test.name, stat)
			}
			return nil
		})
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
		if err := h.send(t.Context(), sampleDelivery); !errors.Is(err, os.ErrNotExist) || errors.Is(err, errRefused) {
			t.Errorf("no program: %v", err)
		}
	}
}
