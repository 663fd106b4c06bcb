package guest

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"vmctl/ha"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/disk"
)

// Creation is the operation that creates, clones or imports a guest. It is stored on its host and, from the guest's first record
// on, in that record too. Only the goroutine of its command may use it.
type Creation struct {
	// Params may be changed at any time. Store makes the changes durable.
	Params operation.CreationParams
	// InstantRestore is stored with the record of the new guest.
	InstantRestore *records.InstantRestore
	// HoldsAutostart and DuePools are stored there too.
	HoldsAutostart bool
	DuePools       map[string]string
	// RequiredUUID, if set, makes the creation fail rather than give the guest another UUID.
	RequiredUUID string

	onHost  *HostOperation
	onGuest *Operation // nil before AttachTo
}

type creationKey struct{}

// DoCreation is like DoOnHost, for the kinds Create, Clone and Import. If ctx belongs to a creation already, as when an import
// creates its guest, run becomes a part of that one.
func (a *Manager) DoCreation(ctx context.Context, kind operation.Kind, guestName string, run func(context.Context, *Creation) error) error {
	outer, isNested := ctx.Value(creationKey{}).(*Creation)
	if isNested {
		outer.Params.Name = cmp.Or(guestName, outer.Params.Name)
		return run(ctx, outer)
	}

	return a.DoOnHost(ctx, kind, func(ctx context.Context, onHost *HostOperation) error {
		c := &Creation{Params: operation.CreationParams{Name: guestName}, onHost: onHost}
		defer c.endOnGuest()
		return run(context.WithValue(ctx, creationKey{}, c), c)
	})
}

// Stored returns the creation as its recovery would see it.
func (c *Creation) Stored() operation.Stored[operation.CreationParams] {
	return operation.As[operation.CreationParams](c.record())
}

func (c *Creation) record() operation.Record { return c.onHost.record.With(c.Params) }

// Store makes the creation durable. It must precede each effect that the parameters describe.
func (c *Creation) Store() error { return c.onHost.Store(c.Params) }

// Commit commits the creation within the transaction that stores the new guest's first record. From then on, the guest's
// owner completes it.
func (c *Creation) Commit(tx *store.Tx) error {
	c.onHost.isStored = true

	committed := c.record()
	committed.Committed = true
	_, err := records.HostOperations.Put(tx, committed.ID, committed)
	return err
}

// AttachTo puts the creation into the first record of its guest, which is not stored yet.
func (c *Creation) AttachTo(g *Guest) {
	record := c.record()
	c.onGuest = g.Operations.admitCreation(record)
	g.PrepareFirstRecord(func(r *records.Guest) {
		r.Operations = operation.List{record}
		r.InstantRestore = c.InstantRestore
		r.HoldsAutostart = c.HoldsAutostart
		r.DuePools = c.DuePools
	})
}

func (c *Creation) endOnGuest() {
	if c.onGuest != nil {
		c.onGuest.end()
	}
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
