package vote

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"vmctl/store"
	"vmctl/store/bubbletest"
)

var testRows = store.NewTable[bool]("test")

// persistTogether makes n writes wait for an earlier commit. Each stores its own row and then calls finish. It
// returns their results, and checks that a row is stored as soon as its write succeeds, and never if it fails.
func persistTogether(t *testing.T, n int, finish func(i int, tx *store.Tx) error) []error {
	db, results := openDB(t), make([]error, n)
	bubbletest.Test(t, func(t *testing.T) {
		w := newWriter(db, discard, nil)
		var callers sync.WaitGroup
		release := make(chan struct{})
		callers.Go(func() {
			_ = w.persist(func(*store.Tx) error {
				<-release
				return nil
			})
		})
		synctest.Wait()
		for i := range n {
			callers.Go(func() {
				results[i] = w.persist(func(tx *store.Tx) error {
					_, err := testRows.Put(tx, fmt.Sprint(i), true)
					return errors.Join(err, finish(i, tx))
				})
				err := db.View(func(tx *store.Tx) error { _, err := testRows.Get(tx, fmt.Sprint(i)); return err })
				if (err == nil) != (results[i] == nil) {
					t.Errorf("write %d returned %v, but reading its row %v", i, results[i], err)
				}
			})
		}
		synctest.Wait()
		close(release)
		callers.Wait()
	})
	return results
}

func TestWaitingClustersShareOneTransaction(t *testing.T) {
	transactions := map[*store.Tx]int{}
	results := persistTogether(t, 1000, func(_ int, tx *store.Tx) error { transactions[tx]++; return nil })
	if err := errors.Join(results...); err != nil || len(transactions) != 1 {
		t.Errorf("%d transactions: %v", len(transactions), err)
	}
}

func TestABadRecordFailsOnlyItsCluster(t *testing.T) {
	wanted := []error{nil, store.ErrStaleEpoch, nil}
	for i, err := range persistTogether(t, len(wanted), func(i int, _ *store.Tx) error { return wanted[i] }) {
		if !errors.Is(err, wanted[i]) {
			t.Errorf("write %d returned %v, want %v", i, err, wanted[i])
		}
	}
}

// Writes arrive at every stage of another's commit. None may be lost, or return before it is stored.
func TestOverlappingWritesAreAllStored(t *testing.T) {
	db := openDB(t)
	w := newWriter(db, discard, nil)
	var callers sync.WaitGroup
	for caller := range 16 {
		callers.Go(func() {
			for i := range 10 {
				key := fmt.Sprint(caller, "/", i)
				written := w.persist(func(tx *store.Tx) error { _, err := testRows.Put(tx, key, true); return err })
				read := db.View(func(tx *store.Tx) error { _, err := testRows.Get(tx, key); return err })
				if err := errors.Join(written, read); err != nil {
					t.Error(err)
				}
			}
		})
	}
	callers.Wait()
}
