package lease

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/boottime"
)

// failoverWatcher notes which guests are still being taken over.
type failoverWatcher struct {
	GuestActionHandler
	completed map[ha.GuestID]bool
}

func (w failoverWatcher) SetOwner(r ha.GuestRecord) {
	if !r.Taking {
		w.completed[r.Guest] = true
	}
}

func (failoverWatcher) TakeOver(ha.TakeOver)                            {}
func (failoverWatcher) RenewLease(ha.RenewLease)                        {}
func (failoverWatcher) CountAckedLeaseChange(ha.RecordChangeReplicated) {}

func TestFailoversShareATransaction(t *testing.T) {
	const guests = 30
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	d := NewDriver(db, boottime.Boot{}, slog.New(slog.DiscardHandler), func(string) time.Time { return time.Time{} })
	err = db.Update(func(tx *store.Tx) error {
		for i := range guests {
			r := ha.GuestRecord{Guest: ha.GuestID(fmt.Sprint("g", i)), Epoch: 2, Rev: 1, Owner: "b", Taking: true}
			if _, err := records.Leases.Put(tx, string(r.Guest), r); err != nil {
				return err
			}
			d.Submit(ha.TakeOverCompleted{Guest: r.Guest, Epoch: 2})
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.Load("b", 1, false); err != nil {
		t.Fatal(err)
	}

	watcher := failoverWatcher{completed: map[ha.GuestID]bool{}}
	d.handlers = Handlers{Guests: watcher, OnNotice: func(ha.Action) {}}
	transactions := 0
	failure := errors.New("no space")
	d.handlers.CountVote = func(*store.Tx) error {
		transactions++
		return failure
	}

	d.stepQueued(<-d.events)
	if transactions != 1 || len(d.events) > 0 || len(watcher.completed) > 0 {
		t.Fatalf("with a full drive: %d transactions, %d events left, %d completed", transactions, len(d.events), len(watcher.completed))
	}

	failure = nil
	d.stepQueued(input{event: ha.Tick{}})
	if transactions != 2 || len(watcher.completed) != guests {
		t.Errorf("%d transactions have completed %d failovers", transactions, len(watcher.completed))
	}
}
