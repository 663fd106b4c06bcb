package witness

import (
	"errors"
	"log/slog"

	"vmctl/ha"
	"vmctl/store"
)

// writer stores the changed lease records of all clusters that the witness serves. It commits the
// changes of all waiting clusters in one transaction, so that they share one disk flush.
type writer struct {
	db      *store.DB
	log     *slog.Logger
	writes  chan write
	failing bool // the last write failed
}

// write is one cluster's request to the writer.
type write struct {
	cluster *cluster
	actions []ha.Action // Persist and Erase only
	done    chan error
}

func newWriter(db *store.DB, log *slog.Logger) *writer {
	return &writer{db: db, log: log, writes: make(chan write)}
}

// persist returns nil once the actions are durable. It cannot be cancelled, because the cluster's
// state machine must learn whether they were stored.
func (w *writer) persist(c *cluster, actions []ha.Action) error {
	done := make(chan error, 1)
	w.writes <- write{cluster: c, actions: actions, done: done}
	return <-done
}

// run executes queued writes until the channel w.writes is closed, and returns the first fatal
// database error. Such an error leaves the state on disk unknown, so run calls stopWitness before
// it reports the error to the waiting clusters.
func (w *writer) run(stopWitness func()) (fatal error) {
	for first := range w.writes {
		batch := w.collect(first)
		for i, err := range w.store(batch) {
			w.logResult(err)
			if fatal == nil && isFatalStoreError(err) {
				fatal = err
				stopWitness()
			}
			batch[i].done <- err
		}
	}
	return fatal
}

// collect returns a batch of first and every other write that is waiting in w.writes. The channel
// cannot be closed meanwhile, because the sender of first is still waiting for its result.
func (w *writer) collect(first write) []write {
	batch := []write{first}
	for {
		select {
		case next := <-w.writes:
			batch = append(batch, next)
		default:
			return batch
		}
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
			for _, action := range one.actions {
				if err := one.cluster.put(tx, action); err != nil {
					return err
				}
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
		w.log.Error("alarm: votes cannot be stored; the witness confirms nothing that it must store first", "error", err)
	}
	w.failing = err != nil
}
