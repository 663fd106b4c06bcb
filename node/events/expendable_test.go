package events

import (
	"log/slog"
	"path/filepath"
	"strconv"
	"testing"

	"vmctl/node/model"
	"vmctl/store"
)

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
