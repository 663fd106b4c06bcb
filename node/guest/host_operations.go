package guest

import (
	"context"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/store"
)

// HostOperation is an operation that belongs to no existing guest, and is therefore stored on its host. Only the goroutine
// of its command may use it.
type HostOperation struct {
	guests   *Manager
	record   operation.Record // without its parameters
	isStored bool
}

// DoOnHost is like Guest.Do, for an operation of this host. It uses no guest's resources, so nothing is in its way.
func (a *Manager) DoOnHost(ctx context.Context, kind operation.Kind, run func(context.Context, *HostOperation) error) error {
	ctx, record := operation.Begin(ctx, operation.Record{Kind: kind}, a.host.Name, time.Now())
	a.attended.Store(record.ID, true)

	op := &HostOperation{guests: a, record: record}
	defer op.end()
	return run(ctx, op)
}

// Header identifies the operation.
func (h *HostOperation) Header() operation.Header { return h.record.Header() }

// Store makes the operation durable. It must precede each effect that the parameters describe.
func (h *HostOperation) Store(params operation.Params) error {
	h.isStored = true
	return h.guests.host.DB.Update(func(tx *store.Tx) error {
		_, err := records.HostOperations.Put(tx, h.record.ID, h.record.With(params))
		return err
	})
}

// end ends the operation, unless the agent is stopping.
func (h *HostOperation) end() {
	if h.isStored && !h.guests.IsAgentStopping() {
		_ = h.guests.dropHostOperation(h.record.ID) // otherwise the recovery finds it
	}
	h.guests.attended.Delete(h.record.ID)
	h.guests.hasHostLeftovers.Store(true)
}

func (a *Manager) dropHostOperation(id string) error {
	return a.host.DB.Update(func(tx *store.Tx) error { return records.HostOperations.DeleteIfExists(tx, id) })
}

// HostOperations returns the operations that are stored on this host.
func (a *Manager) HostOperations() (list operation.List, _ error) {
	err := a.host.DB.View(func(tx *store.Tx) error {
		rows, err := records.HostOperations.List(tx, "")
		for _, row := range rows {
			list = append(list, row.Value)
		}
		return err
	})
	return list, err
}
