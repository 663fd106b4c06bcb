package guest

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/disk"
)

// HostOperation is an operation that belongs to no existing guest, and is therefore stored on its host. Only the goroutine
// of its command may use it.
type HostOperation struct {
	// Record may be changed at any time. Store makes the changes durable.
	Record operation.Record
	// InstantRestore is stored with the record of the guest that the operation creates.
	InstantRestore *records.InstantRestore
	// RequiredUUID, if set, makes a creation fail rather than give the guest another UUID.
	RequiredUUID string

	guests   *Manager
	depth    int
	isStored bool
	onGuest  *Operation // its counterpart in the new guest's record
}

type hostOperationKey struct{}

// BeginOnHost begins an operation of this host. If ctx belongs to one already, as when an import creates its guest, it
// returns that one. The caller must use the returned context, and must call End.
func (a *Manager) BeginOnHost(ctx context.Context, kind operation.Kind, guestName string) (context.Context, *HostOperation) {
	h, isNested := ctx.Value(hostOperationKey{}).(*HostOperation)
	if !isNested {
		h = &HostOperation{guests: a}
		ctx, h.Record = operation.Begin(ctx, operation.Record{Kind: kind}, a.host.Name, time.Now())
		ctx = context.WithValue(ctx, hostOperationKey{}, h)
		a.attended.Store(h.Record.ID, true)
	}
	h.Record.Name = cmp.Or(guestName, h.Record.Name)
	h.depth++
	return ctx, h
}

// Store makes the operation durable. It must precede each effect that the record describes.
func (h *HostOperation) Store() error {
	h.isStored = true
	return h.guests.host.DB.Update(func(tx *store.Tx) error {
		_, err := records.HostOperations.Put(tx, h.Record.ID, h.Record)
		return err
	})
}

// Commit commits a creation within the transaction that stores the new guest's first record. From then on, the guest's
// owner completes it.
func (h *HostOperation) Commit(tx *store.Tx) error {
	committed := h.Record
	committed.Committed, h.isStored = true, true
	_, err := records.HostOperations.Put(tx, committed.ID, committed)
	return err
}

// AttachTo puts a creation into the first record of its guest, which is not stored yet.
func (h *HostOperation) AttachTo(g *Guest) {
	h.onGuest = &Operation{guest: g, holder: operation.Holder{Record: h.Record, Uses: h.Record.UsesOnceStored()}}
	g.operations.active = append(g.operations.active, h.onGuest)
	g.PrepareFirstRecord(func(r *records.Guest) { r.Operations, r.InstantRestore = operation.List{h.Record}, h.InstantRestore })
}

// End ends the operation, unless the agent is stopping.
func (h *HostOperation) End() {
	if h.depth--; h.depth > 0 {
		return
	}
	if h.onGuest != nil {
		h.onGuest.End()
	}
	if h.isStored && !h.guests.IsAgentStopping() {
		_ = h.guests.dropHostOperation(h.Record.ID) // otherwise the recovery finds it
	}
	h.guests.attended.Delete(h.Record.ID)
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

// UndoInterruptedCreations marks for deletion the new guests that a previous agent has not finished registering. Such a
// guest has never run, and nobody was told that it exists. It must precede vm.RemoveStagingStateDirs and Load.
func (a *Manager) UndoInterruptedCreations() error {
	list, err := a.HostOperations()
	for _, op := range list {
		if op.Guest != "" {
			err = errors.Join(err, a.host.DB.Update(func(tx *store.Tx) error { return a.undoCreation(tx, op) }))
		}
	}
	return err
}

func (a *Manager) undoCreation(tx *store.Tx, op operation.Record) error {
	row, err := records.Guests.Get(tx, op.Guest)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	record := row.Value
	switch isRegistered := err == nil && !record.Removed; {
	case !isRegistered && !op.Committed:
		layout := a.host.state.Layout(op.Guest)
		if err = os.Rename(layout.State, layout.StagingStateDir()); err == nil {
			err = disk.SyncDirectory(filepath.Dir(layout.State))
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	case isRegistered && record.Version == 1 && record.Operations.Has(op.Is):
		leases, err := records.Leases.List(tx, op.Guest)
		if err != nil || slices.ContainsFunc(leases, func(lease store.Row[ha.GuestRecord]) bool { return !lease.Value.Gone }) {
			return err
		}
		if err := buryUnownedGuest(tx, op.Guest, record); err != nil {
			return err
		}
	default:
		return nil
	}
	op.Guest, op.Committed = "", false
	_, err = records.HostOperations.Put(tx, op.ID, op)
	return err
}

// buryUnownedGuest removes a guest that the lease core has never learned of. It leaves a tombstone, because other nodes
// may have the record.
func buryUnownedGuest(tx *store.Tx, uuid string, record records.Guest) error {
	local, err := records.LocalStates.Get(tx, uuid)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	local.Value.DeletesShared = true
	if _, err := records.LocalStates.Put(tx, uuid, local.Value); err != nil {
		return err
	}
	record.Removed, record.Operations, record.Version = true, nil, record.Version+1
	_, err = records.Guests.Put(tx, uuid, record)
	return err
}
