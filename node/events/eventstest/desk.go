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

// Desk is a journal with what it told and the alarms that stand on it.
type Desk struct {
	DB      *store.DB
	Journal *events.Journal
	Alarms  *events.Alarms

	mu   sync.Mutex
	Told []string
}

// OpenDB opens a store that the test closes.
func OpenDB(t *testing.T, path string) *store.DB {
	t.Helper()
	db, err := store.Open(path, store.Options{Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// NewDesk is the desk of an agent that has just been started on a store.
func NewDesk(t *testing.T, db *store.DB) *Desk {
	t.Helper()
	d := &Desk{DB: db}
	d.Journal = events.NewJournal(db, "a", slog.New(slog.DiscardHandler), func(e events.Event) {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.Told = append(d.Told, strings.TrimPrefix(e.VM+"/", "/")+e.Kind+string(e.State))
	})
	d.Alarms = events.NewAlarms(d.Journal)
	if err := d.Alarms.Load(); err != nil {
		t.Fatal(err)
	}
	return d
}

// Kinds lists the alarms that are raised.
func (d *Desk) Kinds() (list []string) {
	for _, a := range d.Alarms.List() {
		list = append(list, strings.TrimPrefix(a.VM+"/", "/")+a.Kind)
	}
	return list
}

// Want compares what is raised, and what was told since the last time.
func (d *Desk) Want(t *testing.T, step string, kinds, told []string) {
	t.Helper()
	if got := d.Kinds(); !slices.Equal(got, kinds) {
		t.Errorf("%s: raised are %q, want %q", step, got, kinds)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Equal(d.Told, told) {
		t.Errorf("%s: told was %q, want %q", step, d.Told, told)
	}
	d.Told = nil
}
