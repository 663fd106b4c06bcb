package events

import (
	"log/slog"
	"slices"
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredEventsOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredEvents) }

func checkStoredEvents(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	releasetest.WholeLog(t, db, "events", eventLog)
	stored, err := NewJournal(db, "a", slog.New(slog.DiscardHandler), func(Event) {}).EventsAfter(0)
	if err != nil {
		t.Fatal(err)
	}

	var created []string
	for _, event := range stored {
		if event.Message == "" || event.Severity == "" || event.Time.IsZero() {
			t.Errorf("the event %+v is incomplete", event)
		}
		if event.Kind == "guest-created" {
			created = append(created, event.VM)
		}
	}
	want := map[releasetest.Release][]string{
		releasetest.V010: {"till", "bank", "web"},
		releasetest.V020: {"till", "bank", "web", "scrap", "own"},
		releasetest.V030: {"till", "bank", "web", "scrap", "own", "cache"},
		releasetest.V040: {"till", "books", "web"},
		releasetest.V050: {"till", "books", "web", "bank", "scrap", "scrap"}, // the last one by a restore
	}
	if !slices.Equal(created, want[release]) {
		t.Errorf("the log has the creation of %q", created)
	}
}

func TestStoredAlarmOfTheRelease(t *testing.T) {
	db := releasetest.V050.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	stored := releasetest.WholeTable(t, db, "alarms", alarmTable)
	alarm := stored[alarmRecord{Kind: "repository-damaged"}.key()]
	if alarm.Text == "" || alarm.Since.IsZero() {
		t.Errorf("the alarms are %+v", stored)
	}
}
