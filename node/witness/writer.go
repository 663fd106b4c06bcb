package witness

import (
	"errors"
	"slices"

	"vmctl/ha"
	"vmctl/store"
)

// writer persists votes. It commits the votes of all waiting clusters in one transaction, one batch
// at a time.
type writer struct {
	db       *store.DB
	batches  chan []*cluster
	done     chan []error // per-cluster results of the current batch
	batch    []*cluster   // batch in progress; owned by the event loop
	wakeLoop func()
}

func newWriter(db *store.DB) *writer {
	return &writer{db: db, batches: make(chan []*cluster), done: make(chan []error, 1)}
}

// trySubmit starts writing a batch and returns true, unless another batch is in progress. The
// clusters' pending actions must not change until the batch is done.
func (w *writer) trySubmit(batch []*cluster) bool {
	if w.batch != nil {
		return false
	}
	w.batch = batch
	w.batches <- batch
	return true
}

// run writes batches until the batches channel is closed.
func (w *writer) run() {
	for batch := range w.batches {
		w.done <- w.store(batch)
		w.wakeLoop()
	}
}

// store writes a batch and returns one error per cluster. If the transaction fails, each cluster is
// retried on its own, so that one bad record does not block the other clusters' votes. There is no
// retry if the store is full or unusable.
func (w *writer) store(batch []*cluster) []error {
	errs := make([]error, len(batch))
	err := w.write(batch...)
	if err == nil {
		return errs
	}
	for i, c := range batch {
		if errs[i] = err; len(batch) > 1 && !errors.Is(err, store.ErrFull) && !isFatalStoreError(err) {
			errs[i] = w.write(c)
		}
	}
	return errs
}

func (w *writer) write(batch ...*cluster) error {
	return w.db.Update(func(tx *store.Tx) error {
		for _, c := range batch {
			for _, action := range c.pending[:countDurable(c.pending)] {
				if err := c.put(tx, action); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// countDurable returns the number of leading actions that must be persisted.
func countDurable(actions []ha.Action) int {
	for i, action := range actions {
		switch action.(type) {
		case ha.Persist, ha.Erase:
		default:
			return i
		}
	}
	return len(actions)
}

// isFatalStoreError reports whether the store accepts no more writes until it is reopened.
func isFatalStoreError(err error) bool {
	return errors.Is(err, store.ErrUncertain) || errors.Is(err, store.ErrCorrupt) || errors.Is(err, store.ErrClosed)
}

// finishBatch resumes the clusters of the writer's batch if that batch has completed.
func (p *loop) finishBatch() {
	var errs []error
	select {
	case errs = <-p.writer.done:
	default:
		return
	}
	batch := p.writer.batch
	p.writer.batch = nil
	for i, c := range batch {
		actions := c.pending
		c.pending = nil
		p.reportStoreResult(errs[i])
		if errs[i] != nil {
			p.step(c, ha.PersistFailed{Err: errs[i].Error()})
		} else {
			p.execute(c, actions[countDurable(actions):])
		}
		for _, l := range slices.Clone(c.links) {
			p.withLink(l, func() error { return p.processFrames(l, l.plaintext) })
		}
	}
}

// reportStoreResult logs once when votes can no longer be stored and once on recovery. A fatal
// error stops the loop.
func (p *loop) reportStoreResult(err error) {
	switch {
	case err == nil && p.failing:
		p.failing = false
		p.log.Info("alarm ended: votes are stored again")
	case err != nil && !p.failing:
		p.failing = true
		p.log.Error("alarm: votes cannot be stored; the witness confirms nothing that it must store first", "error", err)
	}
	if isFatalStoreError(err) {
		p.fatal = err
	}
}
