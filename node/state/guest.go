package state

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/snapshot/ledger"
	"vmctl/store"
	"vmctl/vm"
)

// Guest holds the state of one guest. Safe for concurrent use.
type Guest struct {
	ID     string // uuid
	Layout vm.Layout
	Log    *slog.Logger

	host    Host
	told    func(*State)
	storing sync.Mutex // held while a record of the guest is changed

	// Ledger returns the metadata of this node's copy of the disks. The first call loads it.
	Ledger func() *ledger.Ledger

	mu      sync.Mutex
	changed chan struct{} // closed and made anew with every change
	state   State
}

// Host is the node that a guest is seen from.
type Host struct {
	Name   string
	Layout func(id string) vm.Layout
	DB     *store.DB
	Log    *slog.Logger
	// Written is called when a record was changed that the peer is to know.
	Written func()
}

// New is a guest of which this is on record. told is told of every change in order,
// under the lock: it must not wait, nor ask the guest for anything.
func New(host Host, id string, record records.Guest, place records.Place, told func(*State)) *Guest {
	g := &Guest{
		ID: id, Layout: host.Layout(id), Log: host.Log.With("vm", record.Spec.Name), host: host, told: told, changed: make(chan struct{}),
		state: State{Record: record, Place: place, Phase: Unreplicated, self: ha.NodeID(host.Name)},
	}
	g.Ledger = sync.OnceValue(func() *ledger.Ledger { return g.openLedger(place) })
	return g
}

// Now is the state at present.
func (g *Guest) Now() State {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state
}

// Change changes the state, and wakes everybody who waits for it.
func (g *Guest) Change(change func(*State)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.state)
	g.told(&g.state)
	close(g.changed)
	g.changed = make(chan struct{})
}

// Note changes what nobody waits for.
func (g *Guest) Note(change func(*State)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.state)
}

// Watch is the state at present, and a channel that is closed when it changes.
func (g *Guest) Watch() (State, <-chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state, g.changed
}

// Await waits until test is true, or until ctx ends. test is called under the lock.
func (g *Guest) Await(ctx context.Context, test func(*State) bool) error {
	for {
		g.mu.Lock()
		ok, changed := test(&g.state), g.changed
		g.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// Name is what its user calls the guest.
func (g *Guest) Name() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.Record.Spec.Name
}

// Spec is what its user asked for.
func (g *Guest) Spec() vm.Spec {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.Record.Spec
}

// Placed is the layout with the disks that were moved.
func (g *Guest) Placed() vm.Layout {
	layout := g.Layout
	layout.Moved = g.Now().Place.Files()
	return layout
}

// Disk is where a disk of the guest is on this host.
func (g *Guest) Disk(d vm.Disk) vm.DiskFile { return g.Placed().Disk(d, g.Now().Place.Replica) }

// Learn takes over a record that is stored, if it is newer: it may come late.
func (g *Guest) Learn(record records.Guest) {
	g.Change(func(s *State) {
		if !record.NewerThan(s.Record) {
			return
		}
		s.Record = record
		s.Gone = s.Gone || record.Removed
	})
}

// Write changes the record, durably, and has the peer told. What the peer wrote is
// stored before it is learned, and is not lost in between.
func (g *Guest) Write(change func(*records.Guest)) error {
	g.storing.Lock()
	defer g.storing.Unlock()
	s := g.Now()
	record := s.Record
	err := g.host.DB.Update(func(tx *store.Tx) error {
		stored, err := records.Guests.Get(tx, g.ID)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if stored.Value.NewerThan(record) {
			record = stored.Value
		}
		change(&record)
		if s.Epoch > record.Epoch {
			record.Epoch, record.Version = s.Epoch, 0
		}
		record.Version++
		_, err = records.Guests.Put(tx, g.ID, record)
		return err
	})
	if err != nil {
		return err
	}
	g.Learn(record)
	g.host.Written()
	return nil
}

// WritePlace changes what this node knows of the files here, durably.
func (g *Guest) WritePlace(change func(*records.Place)) error {
	return g.WritePlaceIf(func(State) error { return nil }, change)
}

// WritePlaceIf does so if allowed has no objection. Neither the record nor the place
// changes in between.
func (g *Guest) WritePlaceIf(allowed func(State) error, change func(*records.Place)) error {
	g.storing.Lock()
	defer g.storing.Unlock()
	now := g.Now()
	if err := allowed(now); err != nil {
		return err
	}
	place := now.Place
	change(&place)
	err := g.host.DB.Update(func(tx *store.Tx) error {
		_, err := records.Places.Put(tx, g.ID, place)
		return err
	})
	if err != nil {
		return err
	}
	g.Change(func(s *State) { s.Place = place })
	return nil
}

// EndedWhole says whether another node took the guest over from an epoch with every
// acknowledged write. If that is not known, it did not.
func (g *Guest) EndedWhole(epoch uint64) bool {
	whole := false
	_ = g.host.DB.View(func(tx *store.Tx) error {
		row, err := records.Ends.Get(tx, g.ID)
		whole = err == nil && row.Value.Whole && row.Value.Epoch == epoch
		return err
	})
	return whole
}

// Hold calls do while nobody changes what is stored of the guest.
func (g *Guest) Hold(do func(State) error) error {
	g.storing.Lock()
	defer g.storing.Unlock()
	return do(g.Now())
}

// OwnerName is the node that owns the guest, for people.
func (g *Guest) OwnerName() string {
	now := g.Now()
	return now.OwnerName()
}

// IsMine says whether this node owns the guest.
func (g *Guest) IsMine() bool {
	now := g.Now()
	return now.Mine()
}

// IsWanted says whether the guest is to run.
func (g *Guest) IsWanted() bool {
	now := g.Now()
	return now.Wanted()
}

// IsRunning says whether there is a QEMU of the guest here.
func (g *Guest) IsRunning() bool {
	now := g.Now()
	return now.Running()
}
