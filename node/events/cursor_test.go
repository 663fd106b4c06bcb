package events

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/model"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

// agentRun holds the event components of one run of an agent.
type agentRun struct {
	db       *store.DB
	notifier *Notifier
	journal  *Journal
	alarms   *Alarms
}

func openDB(t *testing.T, path string) *store.DB {
	t.Helper()
	db, err := store.Open(path, store.Options{Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// newSilentRun returns the journal and alarms of an agent on db that sends no notifications.
func newSilentRun(t *testing.T, db *store.DB) *agentRun {
	t.Helper()
	r := &agentRun{db: db, journal: NewJournal(db, "a", slog.New(slog.DiscardHandler), func(Event) {})}
	r.alarms = NewAlarms(r.journal)
	if err := r.alarms.Load(); err != nil {
		t.Fatal(err)
	}
	return r
}

// TestNotificationsOutliveTheAgent checks that the events a webhook had not received when the agent
// was killed are delivered after a restart, in order and with the same IDs. That includes an alarm
// that was raised and cleared while the webhook was down.
func TestNotificationsOutliveTheAgent(t *testing.T) {
	var mu sync.Mutex
	var got []NotificationPayload
	seen, again := map[string]bool{}, []string{} // again lists the kinds of duplicate deliveries
	down, arrived := true, make(chan struct{}, 100)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		var d NotificationPayload
		if err := json.NewDecoder(r.Body).Decode(&d); err != nil || down {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		if seen[d.ID] {
			again = append(again, d.Kind)
			return
		}
		seen[d.ID], got = true, append(got, d)
		arrived <- struct{}{}
	}))
	defer server.Close()
	path := filepath.Join(t.TempDir(), "db")
	log := slog.New(slog.DiscardHandler)
	startAgent := func() (n *agentRun, kill func()) {
		n = &agentRun{db: openDB(t, path)}
		var err error
		if n.notifier, err = NewNotifier(NotifyConfig{{Webhook: server.URL}}, nil, log); err != nil {
			t.Fatal(err)
		}
		n.journal = NewJournal(n.db, "a", log, n.notifier.Notify)
		n.alarms = NewAlarms(n.journal)
		if err := errors.Join(n.alarms.Load(), n.journal.ResumeNotifications(n.notifier, n.alarms)); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		ran := make(chan struct{})
		go func() { defer close(ran); n.notifier.Run(ctx) }()
		end := func() { cancel(); <-ran }
		return n, func() { // stops the agent as a crash would, without storing anything
			end()
			if err := n.db.Close(); err != nil {
				t.Fatal(err)
			}
		}
	}
	n, kill := startAgent()
	if err := n.db.Update(func(tx *store.Tx) error { // a log may begin with events without a position
		_, err := eventLog.Append(tx, eventRecord{Kind: "old", Severity: Info})
		return err
	}); err != nil {
		t.Fatal(err)
	}
	n.journal.Record(Info, "started", "", "x")
	n.alarms.RaiseOrClear("late", "web", true, "no checkpoint")
	n.alarms.RaiseOrClear("late", "web", false, "")
	n.alarms.RaiseOrClear("clock", "", true, "went back")
	n.journal.Flush()
	kill()
	n, kill = startAgent()
	n.journal.Record(Info, "again", "", "x")
	n.journal.Flush()
	kill()
	mu.Lock()
	down = false
	mu.Unlock()
	n, kill = startAgent()
	n.alarms.RaiseOrClear("clock", "", true, "still")
	n.alarms.RaiseOrClear("clock", "", false, "")
	n.journal.Record(Info, "new", "", "x")
	var kinds []string
	for range 7 {
		select {
		case <-arrived:
		case <-time.After(30 * time.Second):
			t.Fatalf("timed out waiting for a notification after %v", kinds)
		}
		mu.Lock()
		d := got[len(kinds)]
		mu.Unlock()
		kinds = append(kinds, d.VM+d.Kind+string(d.State))
	}
	n.journal.Flush()
	if want := "[started weblateon weblateoff clockon again clockoff new]"; fmt.Sprint(kinds) != want {
		t.Errorf("notified %v, want %s", kinds, want)
	}
	mu.Lock()
	received := slices.Clone(got)
	mu.Unlock()
	position := 0
	err := n.db.View(func(tx *store.Tx) error {
		entries, err := eventLog.EntriesAfter(tx, 1, 0)
		for _, e := range entries {
			if d := received[position]; d.ID != e.Value.ID || d.Message != e.Value.Message || e.Value.Position != uint64(position+1) {
				t.Errorf("delivered %+v for the event %+v", d, e.Value)
			}
			position++
		}
		return err
	})
	if err != nil || position != len(kinds) {
		t.Errorf("%d events, %v", position, err)
	}
	for end := time.Now().Add(30 * time.Second); n.notifier.NotificationCursors()[0].Position < uint64(position); runtime.Gosched() {
		if time.Now().After(end) {
			t.Fatal("the cursor did not advance past the last delivery")
		}
	}
	n.journal.FlushWithNotificationCursors()
	kill()
	_, kill = startAgent() // this run has nothing left to deliver
	kill()
	mu.Lock()
	defer mu.Unlock()
	if len(arrived) != 0 {
		t.Errorf("unexpected notifications: %+v", got[7:])
	}
	// A delivery that was in flight when a run was killed may arrive twice.
	for _, kind := range again {
		if kind != "started" {
			t.Errorf("notified again: %q", again)
		}
	}
}

// TestRemovedTargetIsReported checks that one event reports the deliveries that a removed target
// missed.
func TestRemovedTargetIsReported(t *testing.T) {
	db := openDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	d := newSilentRun(t, db)
	d.journal.cursors = func() []NotificationCursor {
		return []NotificationCursor{{Key: "webhook-1", Kind: "webhook", Name: "webhook x"}}
	}
	d.journal.Record(Info, "one", "", "x")
	d.journal.Record(Info, "two", "", "x")
	d.journal.Flush()
	for _, want := range []string{"", "notifications-dropped", "notifications-dropped"} {
		newest := ""
		if err := db.View(func(tx *store.Tx) error {
			e, err := eventLog.Last(tx)
			newest = e.Value.Kind
			return err
		}); err != nil || want != "" && newest != want {
			t.Fatalf("the newest event is %q, want %q: %v", newest, want, err)
		}
		n := &agentRun{db: db, journal: newSilentRun(t, db).journal, alarms: d.alarms}
		var err error
		if n.notifier, err = NewNotifier(nil, nil, d.journal.log); err != nil {
			t.Fatal(err)
		}
		if err := n.journal.ResumeNotifications(n.notifier, n.alarms); err != nil {
			t.Fatal(err)
		}
		n.journal.Flush()
	}
	count := 0
	for e, err := range d.journal.Events(t.Context(), model.EventFilter{}) {
		if err != nil {
			t.Fatal(err)
		}
		if e.Kind == "notifications-dropped" {
			if count++; e.Message != "webhook x was removed from the notification targets; 2 events were perhaps never sent to it" {
				t.Error(e.Message)
			}
		}
	}
	if count != 1 {
		t.Errorf("reported %d times", count)
	}
}

// TestCursorWritesAreRateLimited checks that deliveries cause at most one transaction every 30
// seconds, and that an idle notifier causes none.
func TestCursorWritesAreRateLimited(t *testing.T) {
	db := openDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	revision := func() uint64 {
		var row store.Row[cursorRecord]
		_ = db.View(func(tx *store.Tx) (err error) { row, err = cursorTable.Get(tx, store.SingletonKey); return err })
		return row.Revision
	}
	bubbletest.Test(t, func(t *testing.T) {
		j := NewJournal(db, "a", slog.New(slog.DiscardHandler), func(Event) {})
		var mu sync.Mutex
		ended := 0
		j.cursors = func() []NotificationCursor {
			mu.Lock()
			defer mu.Unlock()
			return []NotificationCursor{{Key: "k", Ended: ended, Position: uint64(ended)}}
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go j.Run(ctx)
		for range 600 { // ten minutes
			time.Sleep(time.Second)
			mu.Lock()
			ended++
			mu.Unlock()
		}
		synctest.Wait()
		busy := revision()
		if busy < 19 || busy > 21 {
			t.Errorf("stored %d times in ten minutes", busy)
		}
		time.Sleep(time.Hour)
		synctest.Wait()
		if idle := revision(); idle > busy+1 {
			t.Errorf("stored %d times while nothing was delivered", idle-busy)
		}
	})
}
