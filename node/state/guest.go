package state

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// Guest holds the state of one guest. It is safe for concurrent use.
type Guest struct {
	ID     string // UUID
	Layout vm.Layout
	Log    *slog.Logger
	Boot   boottime.Boot // of this host

	host     NodeDeps
	onChange func(*State)
	storeMu  sync.Mutex // serializes writes of the guest's stored records

	// Ledger returns the metadata that records which generation of the disks this node holds and
	// which areas were written since. The first call loads it.
	Ledger func() *ledger.Ledger

	mu      sync.Mutex
	changed chan struct{} // closed and replaced on every update
	state   State
}

// NodeDeps holds the node-level dependencies of a Guest.
type NodeDeps struct {
	Name   string
	Boot   boottime.Boot
	Layout func(id string) vm.Layout
	DB     *store.DB
	Log    *slog.Logger
	Pools  *pool.Manager
	Alarms *events.Alarms
	Peers  Peers
	// OnRecordWritten is called after this node has changed a guest record. It must not block.
	OnRecordWritten func()
	// OnDiskWrite, if set, is called for each write to a replicated disk or a replica. It must not block.
	OnDiskWrite func()
}

// Peers is what a Guest needs of the other nodes. *cluster.Peers implements it.
type Peers interface {
	// UsesSeats reports whether a guest's record names its seat.
	UsesSeats() bool
	// TriggerSync sends this node's records to all others in the background.
	TriggerSync()
}

// New returns a Guest with the given stored state. onChange is called for every update, in order
// and under the lock, so it must not block or call methods of the Guest.
func New(host NodeDeps, uuid string, record records.Guest, local records.LocalState, onChange func(*State)) *Guest {
	g := &Guest{
		ID: uuid, Layout: host.Layout(uuid), Log: host.Log.With("vm", record.Spec.Name), Boot: host.Boot,
		host: host, onChange: onChange, changed: make(chan struct{}),
		state: State{record: record, local: local, phase: Unreplicated, self: ha.NodeID(host.Name), boot: host.Boot},
	}
	g.Ledger = sync.OnceValue(func() *ledger.Ledger { return g.openLedger(local) })
	return g
}

// State returns a copy of the current state.
func (g *Guest) State() State {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state
}

// update applies change under the lock and wakes all waiters.
func (g *Guest) update(change func(*State)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.state)
	g.onChange(&g.state)
	close(g.changed)
	g.changed = make(chan struct{})
}

// updateQuietly applies change under the lock without waking waiters or calling onChange. Use it
// only for changes that nothing waits for.
func (g *Guest) updateQuietly(change func(*State)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.state)
}

// WakeWaiters makes the callers of Await and Watch check their conditions again, although the state
// has not changed. Call it after changing something outside State that they wait for.
func (g *Guest) WakeWaiters() { g.update(func(*State) {}) }

// Watch returns the current state and a channel that is closed on the next update.
func (g *Guest) Watch() (State, <-chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state, g.changed
}

// Await waits until condition returns true or ctx is done. condition is called under the lock.
func (g *Guest) Await(ctx context.Context, condition func(*State) bool) error {
	for {
		g.mu.Lock()
		ok, changed := condition(&g.state), g.changed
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

// Name returns the guest's name.
func (g *Guest) Name() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.record.Spec.Name
}

// Spec returns the guest's current spec.
func (g *Guest) Spec() specs.Spec {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.record.Spec
}

// DiskLayout returns the guest's layout, including the paths of relocated disks.
func (g *Guest) DiskLayout() vm.Layout {
	layout := g.Layout
	layout.Relocated, layout.SharedPools = g.State().local.DiskFiles(), g.host.Pools.SharedDirs()
	return layout
}

// DiskFile returns the file that backs disk d on this host.
func (g *Guest) DiskFile(d specs.Disk) vm.DiskFile {
	return g.DiskLayout().DiskFile(d, g.State().local.Replica)
}

// EncryptedDisks returns the names of the disks of spec that this host has on encrypted storage, and the EncryptedFiles of its pools.
func (g *Guest) EncryptedDisks(ctx context.Context, spec specs.Spec) (names []string) {
	for _, d := range spec.LocalDisks() {
		if g.host.Pools.IsEncrypted(ctx, g.DiskFile(d).Path) {
			names = append(names, d.Name)
		}
	}
	return append(names, g.host.Pools.EncryptedFiles()...)
}

// MergeRecord applies an already stored record if it is newer than the current one. Records may
// arrive out of order.
func (g *Guest) MergeRecord(record records.Guest) {
	oldName := record.Spec.Name
	g.update(func(s *State) {
		if !record.NewerThan(s.record) {
			return
		}
		oldName, s.record = s.record.Spec.Name, record
		s.removed = s.removed || record.Removed
		s.followPlacement()
	})
	if oldName != record.Spec.Name && !record.Removed {
		g.host.Alarms.RenameGuest(oldName, record.Spec.Name)
	}
}

// WithholdSecrets replaces the secrets in this node's copy of the record with placeholders, unless a newer one than judged has arrived.
func (g *Guest) WithholdSecrets(judged records.Guest) error {
	g.storeMu.Lock()
	defer g.storeMu.Unlock()
	withheld, err := records.WithholdSecrets(g.host.DB, g.ID, judged)
	if err != nil || withheld == nil {
		return err
	}

	g.update(func(s *State) {
		if !s.record.NewerThan(judged) {
			s.record = *withheld
		}
	})
	return nil
}

// UpdateRecord durably changes the guest record and notifies the other nodes. If the database has a newer
// record than the one in memory, change is applied to the newer one. That happens when a record
// from another node has been stored but not yet passed to MergeRecord.
//
// It fails with ErrNotOwned once another node has taken the guest over, because the write would overrule that node.
func (g *Guest) UpdateRecord(change func(*records.Guest)) error {
	return g.updateRecord(g.host.DB.Update, hasNoOtherOwner, change)
}

// UpdateRecordInBatch is like UpdateRecord, but shares a disk flush with other guests. It may call change twice.
func (g *Guest) UpdateRecordInBatch(change func(*records.Guest)) error {
	return g.updateRecord(g.host.DB.Batch, hasNoOtherOwner, change)
}

// ErrNotOwned means that the guest belongs to another node, or has been removed.
var ErrNotOwned = errors.New("this node does not own the guest")

// UpdateOwnedRecord is like UpdateRecord, but also fails for a guest that is removed, or has no known owner.
func (g *Guest) UpdateOwnedRecord(change func(*records.Guest)) error {
	return g.updateRecord(g.host.DB.Update, isOwnedHere, change)
}

// OverruleRecord is like UpdateRecord, whoever owns the guest. It is for a removal or a registration that a user has ordered.
func (g *Guest) OverruleRecord(change func(*records.Guest)) error {
	return g.updateRecord(g.host.DB.Update, func(*State, records.Guest) bool { return true }, change)
}

// A writeRule reports whether this node may change the newest record that it has.
type writeRule func(s *State, newest records.Guest) bool

func hasNoOtherOwner(s *State, newest records.Guest) bool {
	if s.owner == "" { // either the lease core has not answered yet, or this node was the owner until it left the guest's seat
		return s.epoch == 0 || newest.Epoch <= s.epoch
	}
	return s.IsOwner() && newest.Epoch <= s.epoch
}

func isOwnedHere(s *State, newest records.Guest) bool {
	return s.IsOwner() && newest.Epoch <= s.epoch && !s.removed && !newest.Removed
}

func (g *Guest) updateRecord(transact func(func(*store.Tx) error) error, mayWrite writeRule, change func(*records.Guest)) error {
	g.storeMu.Lock()
	defer g.storeMu.Unlock()
	s := g.State()
	usesSeats := g.host.Peers.UsesSeats()
	var record records.Guest
	err := transact(func(tx *store.Tx) error {
		record = s.record
		stored, err := records.Guests.Get(tx, g.ID)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if stored.Value.NewerThan(record) {
			record = stored.Value
		}
		if !mayWrite(&s, record) {
			return ErrNotOwned
		}
		if record.Placement = s.placement(record.Placement); !usesSeats {
			record.Placement = nil
		}
		if takeover := s.UnlistedTakeover(); takeover != nil {
			record.AddTakeover(*takeover)
		}
		if s.epoch > record.Epoch {
			record.BeginEpoch(s.epoch)
		}
		change(&record)
		record.Version++
		record.AwaitsSecrets = false // no other copy of this version can come
		_, err = records.Guests.Put(tx, g.ID, record)
		return err
	})
	if err != nil {
		return err
	}
	g.MergeRecord(record)
	g.host.Peers.TriggerSync()
	g.host.OnRecordWritten()
	return nil
}

// UpdateLocalState durably changes the guest's node-local state.
func (g *Guest) UpdateLocalState(change func(*records.LocalState)) error {
	return g.UpdateLocalStateIf(func(State) error { return nil }, change)
}

// UpdateLocalStateIf is like UpdateLocalState, but first calls check and returns its error, if any. No other
// write of the record or the local state can happen between the check and the update.
func (g *Guest) UpdateLocalStateIf(check func(State) error, change func(*records.LocalState)) error {
	g.storeMu.Lock()
	defer g.storeMu.Unlock()
	st := g.State()
	if err := check(st); err != nil {
		return err
	}
	local := st.local
	change(&local)
	err := g.host.DB.Batch(func(tx *store.Tx) error {
		_, err := records.LocalStates.Put(tx, g.ID, local)
		return err
	})
	if err != nil {
		return err
	}
	g.update(func(s *State) { s.local = local })
	return nil
}

// WithRecordWritesBlocked calls do while writes of the guest's record and local state are blocked.
func (g *Guest) WithRecordWritesBlocked(do func(State) error) error {
	g.storeMu.Lock()
	defer g.storeMu.Unlock()
	return do(g.State())
}

// OwnerName returns the name of the guest's owner for display.
func (g *Guest) OwnerName() string {
	st := g.State()
	return st.OwnerName()
}

// IsOwner reports whether this node owns the guest.
func (g *Guest) IsOwner() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.IsOwner()
}

// ShouldRun reports whether the guest's desired state is running.
func (g *Guest) ShouldRun() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.ShouldRun()
}

// IsRunning reports whether the guest has a QEMU process on this node.
func (g *Guest) IsRunning() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.IsRunning()
}

// IsRemoved reports whether the guest was removed. Like the methods above it avoids a copy of the state,
// which matters in loops over all guests.
func (g *Guest) IsRemoved() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.removed
}

// IsBystander reports whether this node is outside the guest's pair and has no disks of it. That holds
// for most guests of a large cluster.
func (g *Guest) IsBystander() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.state.unseated && !g.state.local.HasDisks() && g.state.machine == nil
}

// OwnedOperations returns the guest's stored operations if this node owns it. It copies nothing for a guest without any.
func (g *Guest) OwnedOperations() operation.List {
	g.mu.Lock()
	defer g.mu.Unlock()
	if r := &g.state.record; g.state.IsOwner() && !g.state.removed && (len(r.Operations) > 0 || r.Migration != nil || r.InstantRestore != nil) {
		return r.StoredOperations()
	}
	return nil
}

// NodeName returns the name of this node.
func (g *Guest) NodeName() string { return g.host.Name }
