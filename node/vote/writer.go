package vote

import (
	"errors"
	"log/slog"
	"sync"

	"vmctl/store"
)

// writer stores the changes of all clusters. It commits the changes of all waiting clusters in one
// transaction, so that they share one disk flush. It has no goroutine: one of the waiting callers
// commits for all.
type writer struct {
	db      *store.DB
	log     *slog.Logger
	onFatal func(error) // may be nil

	turn    chan struct{} // the lock of the caller that commits
	failing bool          // the last write failed; guarded by turn

	mu      sync.Mutex
	waiting []write
}

// write is one cluster's request to the writer.
type write struct {
	change func(*store.Tx) error
	done   chan error
}

func newWriter(db *store.DB, log *slog.Logger, onFatal func(error)) *writer {
	return &writer{db: db, log: log, onFatal: onFatal, turn: make(chan struct{}, 1)}
}

// persist returns nil once a change is durable. It may call change twice, and on another goroutine.
// It cannot be cancelled, because the cluster's state machine must learn whether its votes were stored.
func (w *writer) persist(change func(*store.Tx) error) error {
	done := make(chan error, 1)
	w.mu.Lock()
	w.waiting = append(w.waiting, write{change, done})
	w.mu.Unlock()
	select {
	case err := <-done:
		return err
	case w.turn <- struct{}{}:
		defer func() { <-w.turn }()
	}
	if len(done) == 0 { // each caller reports all results of its batch before its turn ends, so this write is still waiting
		w.flush()
	}
	return <-done
}

// flush executes all waiting writes. A fatal error leaves the state on disk unknown, so flush calls
// onFatal before it reports that error to a cluster.
func (w *writer) flush() {
	w.mu.Lock()
	batch := w.waiting
	w.waiting = nil
	w.mu.Unlock()
	for i, err := range w.store(batch) {
		w.logResult(err)
		if w.onFatal != nil && isFatalStoreError(err) {
			w.onFatal(err)
		}
		batch[i].done <- err
	}
}

// store writes a batch and returns one error per cluster. If the transaction fails, each cluster is
// retried on its own, so that one bad record does not block the other clusters' votes. There is no
// retry if the store is full or unusable.
func (w *writer) store(batch []write) []error {
	errs := make([]error, len(batch))
	err := w.commit(batch...)
	if err == nil {
		return errs
	}
	for i, one := range batch {
		if errs[i] = err; len(batch) > 1 && !errors.Is(err, store.ErrFull) && !isFatalStoreError(err) {
			errs[i] = w.commit(one)
		}
	}
	return errs
}

func (w *writer) commit(batch ...write) error {
	return w.db.Update(func(tx *store.Tx) error {
		for _, one := range batch {
			if err := one.change(tx); err != nil {
				return err
			}
		}
		return nil
	})
}

// isFatalStoreError reports whether the store accepts no more writes until it is reopened.
func isFatalStoreError(err error) bool {
	return errors.Is(err, store.ErrUncertain) || errors.Is(err, store.ErrCorrupt) || errors.Is(err, store.ErrClosed)
}

// logResult logs once when votes can no longer be stored and once on recovery.
func (w *writer) logResult(err error) {
	switch {
	case err == nil && w.failing:
		w.log.Info("alarm ended: votes are stored again")
	case err != nil && !w.failing:
		w.log.Error("alarm: votes cannot be stored; this voter confirms nothing that it must store first", "error", err)
	}
	w.failing = err != nil
}
