package metrics

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store"
)

func TestHistoryOfManyGuestsHasFewerPoints(t *testing.T) {
	k := &LoadHistoryRecorder{Path: filepath.Join(t.TempDir(), "history.db"), Log: slog.New(slog.DiscardHandler)}
	db, err := k.open()
	if err != nil {
		t.Fatal(err)
	}
	defer k.close()
	const guests, minutes = 1000, 60
	r, since := record{Seconds: 60}, time.Now().Add(-minutes*time.Minute)
	for i := range guests {
		r.Entries = append(r.Entries, entry{Name: fmt.Sprint(i), Host: "a"})
	}
	err = db.Update(func(tx *store.Tx) (err error) {
		for i := 1; i <= minutes && err == nil; i++ {
			r.Time = since.Unix() + int64(60*i)
			_, err = minuteLog.Append(tx, r)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	out, err := k.History(t.Context(), since, minutes)
	seconds := 0.0
	for _, p := range out.Points {
		seconds += p.Seconds
	}
	if err != nil || len(out.Points)*guests > maxEntries || seconds != 60*minutes {
		t.Errorf("%d points that cover %v s: %v", len(out.Points), seconds, err)
	}
}
