package eventstest

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	"vmctl/node/events"
	"vmctl/store"
)

// Fixture holds a journal and its alarms, and records their notifications.
type Fixture struct {
	DB      *store.DB
	Journal *events.Journal
	Alarms  *events.Alarms

	mu       sync.Mutex
	Notified []string
}

// OpenDB opens a store, which the caller must close.
func OpenDB(t *testing.T, path string) *store.DB {
	t.Helper()
	db, err := store.Open(path, store.Options{Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// NewFixture returns the journal and alarms of an agent that has just started on db.
func NewFixture(t *testing.T, db *store.DB) *Fixture {
	t.Helper()
	d := &Fixture{DB: db}
	d.Journal = events.NewJournal(db, "a", slog.New(slog.DiscardHandler), func(e events.Event) {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.Notified = append(d.Notified, strings.TrimPrefix(e.VM+"/", "/")+e.Kind+string(e.State))
	})
	d.Alarms = events.NewAlarms(d.Journal)
	if err := d.Alarms.Load(); err != nil {
		t.Fatal(err)
	}
	return d
}

// ActiveAlarmKinds lists the active alarms as "guest/kind", or as "kind" for node alarms.
func (d *Fixture) ActiveAlarmKinds() (list []string) {
	for _, a := range d.Alarms.List() {
		list = append(list, strings.TrimPrefix(a.VM+"/", "/")+a.Kind)
	}
	return list
}

// WantAlarmsAndNotifications checks the active alarms, and the notifications sent since the
// previous call.
func (d *Fixture) WantAlarmsAndNotifications(t *testing.T, stepName string, activeAlarms, notifications []string) {
	t.Helper()
	if got := d.ActiveAlarmKinds(); !slices.Equal(got, activeAlarms) {
		t.Errorf("%s: active alarms are %q, want %q", stepName, got, activeAlarms)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Equal(d.Notified, notifications) {
		t.Errorf("%s: notifications were %q, want %q", stepName, d.Notified, notifications)
	}
	d.Notified = nil
}
