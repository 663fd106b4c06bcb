package events

import (
	"log/slog"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/model"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

// TestRecordThrottled checks that a frequent event is recorded once per interval and guest, and
// that the skipped occurrences are counted.
func TestRecordThrottled(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		notified := 0
		j := NewJournal(nil, "a", slog.New(slog.DiscardHandler), func(Event) { notified++ })
		for range 1000 {
			j.RecordThrottled(Info, "guest-reset", "web", "web reboots")
			time.Sleep(time.Second / 10)
		}
		j.RecordThrottled(Info, "guest-reset", "db", "db reboots")
		if len(j.Pending) != 11 || notified != 11 {
			t.Fatalf("%d events were recorded and %d notified", len(j.Pending), notified)
		}
		if first := j.Pending[0].Event.Message; first != "web reboots" {
			t.Error(first)
		}
		if second := j.Pending[1].Event.Message; !strings.HasPrefix(second, "web reboots (99 more times since ") {
			t.Error(second)
		}
		if other := j.Pending[10].Event; other.Guest != "db" || other.Message != "db reboots" {
			t.Errorf("%+v", other)
		}
	})
}

// TestGuestsAreNamed checks that UUIDs in messages are replaced by the guest's name, except within
// file paths.
func TestGuestsAreNamed(t *testing.T) {
	const id = "651268ef-3396-4761-8958-0b177f74e163"
	for text, want := range map[string]string{
		"take over " + id + " at epoch 2: no memory": "take over web at epoch 2: no memory",
		id + ": " + id: "web: web",
		"open /var/lib/vmctl/guests/" + id + "/disks/d0.raw": "open /var/lib/vmctl/guests/" + id + "/disks/d0.raw",
		"rm /dev/shm/" + id + ".ram, " + id:                  "rm /dev/shm/" + id + ".ram, web",
	} {
		if got := replaceUUIDs("web", text); got != want {
			t.Errorf("%q, want %q", got, want)
		}
		if got := replaceUUIDs("", text); got != text {
			t.Errorf("an event without a guest: %q", got)
		}
	}
}

// TestFailedWriteIsRetried checks that the newest events and the state of every alarm are stored
// once the database can be written again.
func TestFailedWriteIsRetried(t *testing.T) {
	open := func(name string) *store.DB {
		db, err := store.Open(filepath.Join(t.TempDir(), name), store.Options{Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = db.Close() })
		return db
	}
	j := NewJournal(open("failing"), "a", slog.New(slog.DiscardHandler), func(Event) {})
	if err := j.db.Close(); err != nil {
		t.Fatal(err)
	}
	alarms := NewAlarms(j)
	alarms.RaiseOrClear("active", "web", true, "x")
	alarms.RaiseOrClear("over", "web", true, "x")
	alarms.RaiseOrClear("over", "web", false, "")
	for i := range 2 * maxRetriedEvents {
		j.Record(Info, "noise", "", strconv.Itoa(i))
		j.RecordLowPriorityEvent(Info, "request-refused", "", "low priority")
	}
	j.Flush()
	if len(j.Pending) != maxRetriedEvents+2 {
		t.Errorf("%d events are pending", len(j.Pending))
	}

	j.db = open("working")
	j.Flush()
	stored, err := j.EventsAfter(0)
	if err != nil || len(stored) < 3 || stored[0].Kind != "active" || stored[1].Kind != "over-over" || stored[2].Message != strconv.Itoa(maxRetriedEvents) {
		t.Fatalf("the log starts with %+v: %v", stored[:min(3, len(stored))], err)
	}
	next := NewAlarms(j)
	if err := next.Load(); err != nil || len(next.List()) != 1 || next.List()[0].Kind != "active" {
		t.Errorf("the next agent inherits %+v: %v", next.List(), err)
	}
}

// TestFloodDisplacesNoEvent checks that a flood of events from RecordLowPriorityEvent pushes no
// regular event out of a full log.
func TestFloodDisplacesNoEvent(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	j := NewJournal(db, "a", slog.New(slog.DiscardHandler), func(Event) {})
	const flood = 2*maxExpendableEvents + 1000
	for i := range maxEvents + flood {
		if i < maxEvents {
			j.Record(Info, "real", "", "")
		} else {
			j.RecordLowPriorityEvent(Info, "refused", "", strconv.Itoa(i))
		}
		if i%500 == 0 {
			j.Flush()
		}
	}
	j.Flush()
	count, last := map[string]int{}, ""
	for e, err := range j.Events(t.Context(), model.EventFilter{}) {
		if err != nil {
			t.Fatal(err)
		}
		count[e.Kind]++
		last = e.Message
	}
	if count["real"] != maxEvents || count["refused"] != maxExpendableEvents || last != strconv.Itoa(maxEvents+flood-1) {
		t.Errorf("the log has %v, and ends with %s", count, last)
	}
}
