package events

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

func TestStatus(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		down := true
		f := &fakeSender{answer: func(_ int, d NotificationPayload) error {
			switch {
			case down:
				return errors.New("away")
			case d.Kind == "bad":
				return errRefused
			}
			return nil
		}}
		n := startNotifier(t, f, &fakeSender{hang: true})
		n.Notify(Event{Kind: "a"})
		n.Notify(Event{Kind: "bad"})
		synctest.Wait()
		began := time.Now()
		if s := n.TargetStatuses()[0]; s.Target != "fake" || s.Waiting != 2 || s.Delivered != 0 || s.FailingSince != began || s.LastError == nil {
			t.Errorf("while the target is unreachable: %+v", s)
		}
		f.mu.Lock()
		down = false
		f.mu.Unlock()
		time.Sleep(time.Hour)
		if s := n.TargetStatuses()[0]; s.Waiting != 0 || s.Delivered != 1 || s.Lost != 1 || !s.FailingSince.IsZero() {
			t.Errorf("after the target recovered: %+v", s)
		}
		if s := n.TargetStatuses()[1]; s.Waiting != 2 || s.Delivered != 0 {
			t.Errorf("a hanging target: %+v", s)
		}
	})
}

func TestMinimumSeverity(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		f := &fakeSender{}
		n := startNotifier(t, f)
		n.targets[0].minRank = severityRank(NotifySeverityWarning)
		for _, e := range []Event{
			{Kind: "a", Severity: NotifySeverityInfo}, {Kind: "b", Severity: NotifySeverityWarning}, {Kind: "c", Severity: NotifySeverityAlarm},
			{Kind: "d", Severity: NotifySeverityAlarm, State: AlarmOn}, {Kind: "d", Severity: NotifySeverityInfo, State: AlarmOff},
			{Kind: "e", Severity: NotifySeverityInfo},
		} {
			n.Notify(e)
		}
		synctest.Wait()
		if got := f.summary(); got != "b c don doff" {
			t.Error(got)
		}
	})
}

// TestDrain checks that Drain waits for pending deliveries, but not for a failing target or beyond
// its context.
func TestDrain(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		f, dead := &fakeSender{}, &fakeSender{answer: func(int, NotificationPayload) error { return errors.New("away") }}
		n := startNotifier(t, f, dead)
		for range 3 {
			n.Notify(Event{Kind: "a"})
		}
		began := time.Now()
		n.Drain(t.Context())
		if f.summary() != "a a*1" || time.Since(began) > drainPollInterval {
			t.Errorf("delivered %q after %v", f.summary(), time.Since(began))
		}
		m := startNotifier(t, &fakeSender{hang: true})
		m.Notify(Event{Kind: "a"})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began = time.Now()
		if m.Drain(ctx); time.Since(began) != time.Second {
			t.Errorf("waited %v for a hanging target", time.Since(began))
		}
	})
}

// TestTestNotification checks that a test notification reaches real servers and programs, and that
// the outcome is reported for each.
func TestTestNotification(t *testing.T) {
	requests := make(chan string, 4)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests <- r.URL.Path
		if r.URL.Path == "/bad" {
			w.WriteHeader(http.StatusForbidden)
		}
	}))
	defer server.Close()
	good := writeTempFile(t, "good", "#!/bin/sh\nexit 0\n", 0o755)
	fails := writeTempFile(t, "fails", "#!/bin/sh\necho no modem; exit 3\n", 0o755)
	slow := writeTempFile(t, "slow", "#!/bin/sh\nexec sleep 60\n", 0o755)
	n, err := NewNotifier(NotifyConfig{
		{Webhook: server.URL + "/good"}, {Webhook: server.URL + "/bad"},
		{Exec: good}, {Exec: fails}, {Exec: slow, Timeout: 100 * time.Millisecond},
	}, nil,

		discardLog)

	if err != nil {
		t.Fatal(err)
	}
	results := n.SendTestNotification(t.Context(), Event{Kind: "notify-test"})
	for i, want := range []string{"", "403", "", "exit status 3: no modem", "did not end within"} {
		got := ""
		if results[i].Err != nil {
			got = results[i].Err.Error()
		}
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%s: %q, want %q", results[i].Target, got, want)
		}
	}
	if len(requests) != 2 || len(n.targets[0].queue.items) != 0 {
		t.Errorf("the servers received %d requests, %d are queued", len(requests), len(n.targets[0].queue.items))
	}
}
