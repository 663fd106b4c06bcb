package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/specs"
)

// Manager holds all guests that this node knows, whichever node owns them, and runs their
// goroutines.
type Manager struct {
	host *localNode

	removed []*Guest // removed guests whose files a previous agent left

	attended         sync.Map      // the IDs of the host's operations that a command or a recovery runs
	hasHostLeftovers atomic.Bool   // the recovery must look at the host's stored operations
	added            chan struct{} // wakes the recovery, which serves the disks of an instant restore; capacity 1
	placementHold    atomic.Value  // of string

	mu       sync.Mutex
	byID     map[string]*Guest
	sorted   []*Guest          // cached values of byID, sorted by List; nil if stale
	cleaning map[string]*Guest // removed guests whose cleanup has not finished
	ctx      context.Context   // nil before Run
	tasks    sync.WaitGroup
}

// HoldPlacement suspends failback and automatic load balancing, or resumes them if reason is "".
func (a *Manager) HoldPlacement(reason string) { a.placementHold.Store(reason) }

// PlacementHold returns the last reason that HoldPlacement was given.
func (a *Manager) PlacementHold() string {
	reason, _ := a.placementHold.Load().(string)
	return reason
}

// Load creates a Guest for every stored record. Their goroutines start when Run is called.
func (a *Manager) Load() error {
	return a.host.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Guests.ScanPrefix(tx, "") {
			if err != nil {
				return fmt.Errorf("load the guests: %w", err)
			}
			local, err := records.LocalStates.Get(tx, row.Key)
			if err != nil && !errors.Is(err, store.ErrNotFound) {
				return fmt.Errorf("load the local state of guest %s: %w", row.Value.Spec.Name, err)
			}
			if row.Value.Removed {
				a.loadRemoved(row.Key, row.Value, local.Value)
				continue
			}
			g := a.newGuest(row.Key, row.Value, local.Value, interruptedOperations(row.Value, a.host.Name))
			removeTemporaryFiles(g.Guest)
			a.Add(g)
		}
		return nil
	})
}

// loadRemoved queues the cleanup of a removed guest that a previous agent did not finish.
func (a *Manager) loadRemoved(id string, record records.Guest, local records.LocalState) {
	g := a.NewGuestFromRecord(id, record, records.LocalState{
		Replica: local.Replica, Epoch: local.Epoch, SwitchedOver: local.SwitchedOver, Relocated: local.Relocated,
		UserFiles: local.UserFiles, Unused: local.Unused, DeletesShared: local.DeletesShared, Spared: local.Spared,
	})
	if _, err := os.Stat(g.Layout.State); errors.Is(err, fs.ErrNotExist) {
		return
	}
	g.MarkRemoved()
	a.removed = append(a.removed, g)
}

// Run runs every guest's reconcile loop until ctx is done, then waits for the loops to exit.
func (a *Manager) Run(ctx context.Context) {
	a.mu.Lock()
	a.ctx = ctx
	for _, g := range a.removed {
		a.cleaning[g.ID] = g
		a.startLoop(g, func(*Guest) {})
	}
	for _, g := range a.byID {
		a.startLoop(g, a.drop)
	}
	a.mu.Unlock()
	<-ctx.Done()
	a.tasks.Wait()
}

// startLoop starts a guest's goroutine. The caller must hold a.mu.
func (a *Manager) startLoop(g *Guest, drop func(*Guest)) {
	ctx := a.ctx
	a.tasks.Go(func() {
		g.reconcile(ctx, drop)
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.cleaning[g.ID] == g {
			delete(a.cleaning, g.ID)
		}
	})
}

// IsAgentStopping reports whether the agent is shutting down.
func (a *Manager) IsAgentStopping() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ctx != nil && a.ctx.Err() != nil
}

// Discard deletes the files of a new guest that has got no lease record. It reports false if the agent stops first, because
// that record may then be stored after all. The next agent completes or undoes the creation.
func (a *Manager) Discard(g *Guest) (isDiscarded bool) {
	a.mu.Lock()
	ctx := a.ctx
	a.mu.Unlock()
	if ctx == nil || ctx.Err() != nil {
		return false
	}

	g.MarkRemoved()
	select {
	case <-g.Removal.CleanupDone():
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// WaitForQEMUAdoption waits until the agent has checked every guest for a QEMU process left by a
// previous agent, and has adopted those that it found. It gives up after timeout, because a frozen
// guest cannot be adopted until it has a new lease.
func (a *Manager) WaitForQEMUAdoption(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for _, g := range a.List() {
		select {
		case <-g.adopter.probed:
		case <-ctx.Done():
			return
		}
	}
}

// Add registers a guest and, if Run has been called, starts its goroutine.
func (a *Manager) Add(g *Guest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.byID[g.ID], a.sorted = g, nil
	if a.ctx != nil {
		a.startLoop(g, a.drop)
	}
	select {
	case a.added <- struct{}{}:
	default:
	}
}

func (a *Manager) drop(g *Guest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.byID, g.ID)
	a.sorted = nil
	a.cleaning[g.ID] = g
}

// pendingRemoval returns the removed guest with the given UUID while its cleanup is unfinished, and
// nil otherwise.
func (a *Manager) pendingRemoval(id string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if g := a.byID[id]; g != nil && g.IsRemoved() {
		return g
	}
	return a.cleaning[id]
}

// WaitForCleanup waits until the cleanup of a removed guest has finished on this node.
func (a *Manager) WaitForCleanup(ctx context.Context, uuid string) error {
	g := a.pendingRemoval(uuid)
	if g == nil {
		return nil
	}
	select {
	case <-g.Removal.CleanupDone():
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Get returns the guest with the given UUID, or nil if there is none.
func (a *Manager) Get(uuid string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.byID[uuid]
}

// Exists reports whether the guest with the given UUID is known and not removed. Get also finds one whose cleanup has just begun.
func (a *Manager) Exists(uuid string) bool {
	g := a.Get(uuid)
	return g != nil && !g.IsRemoved()
}

// List returns all guests, sorted by name. A removed guest is omitted at once, although its
// processes take a moment to exit, so that no command sees it after the removal has returned.
func (a *Manager) List() []*Guest {
	return slices.DeleteFunc(a.listWithRemoved(), func(g *Guest) bool { return g.IsRemoved() })
}

// ListInvolved is like List, but omits the guests for which this node is a bystander.
func (a *Manager) ListInvolved() []*Guest {
	return slices.DeleteFunc(a.List(), (*Guest).IsBystander)
}

// listWithRemoved is like List, but includes the removed guests that may still have a QEMU process.
func (a *Manager) listWithRemoved() []*Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.sorted == nil {
		a.sorted = slices.Collect(maps.Values(a.byID))
	}
	// Sort on every call, because a guest can be renamed. Sorting a sorted list takes linear time.
	slices.SortFunc(a.sorted, func(a, b *Guest) int { return strings.Compare(a.Name(), b.Name()) })
	return slices.Clone(a.sorted)
}

// Lookup finds a guest by name or UUID. During a partition each node may have created a guest with
// the same name. Lookup then fails with a conflict, and only the UUID identifies the guest.
func (a *Manager) Lookup(nameOrUUID string) (found *Guest, err error) {
	if g := a.Get(nameOrUUID); g != nil && !g.IsRemoved() {
		return g, nil
	}
	for _, g := range a.List() {
		if g.Name() != nameOrUUID {
			continue
		}
		if found != nil {
			return nil, model.Errorf(model.Conflict, "two guests have the name %q: %s on node %s and %s on node %s",
				nameOrUUID, found.ID, found.OwnerName(), g.ID, g.OwnerName()).
				WithHint("Use the UUID of the guest instead of its name.")
		}
		found = g
	}
	if found != nil {
		return found, nil
	}
	return nil, model.Errorf(model.NotFound, "no guest is named %q", nameOrUUID).WithHint("`vmctl vm ls` lists them.")
}

// IdentityOf returns the identity of the guest that Lookup finds, if any.
func (a *Manager) IdentityOf(nameOrUUID string) model.GuestIdentity {
	g, err := a.Lookup(nameOrUUID)
	if err != nil {
		return model.GuestIdentity{}
	}
	return model.GuestIdentity{UUID: g.ID, Created: g.State().Record().Created}
}

// NameOf returns a guest's name for display, or its UUID if the guest is unknown.
func (a *Manager) NameOf(id ha.GuestID) string {
	if g := a.Get(string(id)); g != nil {
		return g.Name()
	}
	return string(id)
}

// MergeRecord applies a guest record received from another node, and adds the guest if it is new.
func (a *Manager) MergeRecord(uuid string, record records.Guest) {
	g, removed := a.Get(uuid), a.pendingRemoval(uuid)
	switch {
	case !record.Removed && removed != nil:
		if record.Epoch > removed.State().Record().Epoch { // a restore recreated a removed guest: delete the old files first
			a.tasks.Go(func() { a.addAfterCleanup(uuid) })
		}
	case g == nil && !record.Removed:
		g = a.NewGuestFromRecord(uuid, record, a.loadLocalState(uuid))
		g.Secondary.RecheckHostPrerequisites() // check now, so that the reply to the sender says what this host lacks to run the new guest
		a.Add(g)
		a.loadOwner(g)
		if stored, isStored := a.storedRecord(uuid); isStored && stored.NewerThan(record) { // it has arrived while the guest was unknown
			a.MergeRecord(uuid, stored)
		}
	case g != nil:
		devices := g.Spec().Devices
		reportLostChanges(g.Guest, a.host.Journal, record)
		if g.MergeRecord(record); !g.IsOwner() && !slices.Equal(devices, g.Spec().Devices) {
			g.Secondary.RecheckHostPrerequisites()
		}
		if p := record.Placement; p != nil && (p.Seat > g.State().Seat() || g.State().IsUnseated()) {
			a.ObserveSeat(g)
		}
	}
}

// addAfterCleanup adds a guest that was removed and then recreated, once the old guest's cleanup
// has finished.
func (a *Manager) addAfterCleanup(id string) {
	a.mu.Lock()
	ctx := a.ctx
	a.mu.Unlock()
	if ctx == nil || a.WaitForCleanup(ctx, id) != nil {
		return // the next agent adds the guest
	}
	if record, isStored := a.storedRecord(id); isStored {
		a.MergeRecord(id, record)
	}
}

func (a *Manager) storedRecord(id string) (_ records.Guest, isStored bool) {
	var row store.Row[records.Guest]
	err := a.host.DB.View(func(tx *store.Tx) (err error) {
		row, err = records.Guests.Get(tx, id)
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		a.host.Log.Error("cannot read the record of a guest", "guest", id, "error", err)
	}
	return row.Value, err == nil
}

// loadLocalState reads the local state of a guest that this node may have known before. If the
// database was lost, it falls back to the metadata file in the guest's directory. That file tells
// whether the guest ever ran from the local disks, in which case a replica must not overwrite them.
func (a *Manager) loadLocalState(id string) records.LocalState {
	var row store.Row[records.LocalState]
	err := a.host.DB.View(func(tx *store.Tx) (err error) {
		row, err = records.LocalStates.Get(tx, id)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		label, _ := records.ReadGuestMetadataFile(a.host.state.Layout(id).State)
		switch {
		case label.UUID != id:
			return records.LocalState{}
		case label.IsReplicaOfPeersGuest():
			return records.LocalState{Relocated: label.Relocated, UserFiles: label.UserFiles}
		}
		return label.LocalState()
	}
	if err != nil {
		a.host.Log.Error("cannot read the local state of the guest", "guest", id, "error", err)
	}
	return row.Value
}

// loadOwner sets a new guest's owner from the stored lease record, which may have arrived from
// another node before the guest's own record. Call it after Add, so that a lease record that arrives
// meanwhile is not missed.
func (a *Manager) loadOwner(g *Guest) {
	if a.host.Peers.UsesSeats() {
		a.ObserveSeat(g)
		return
	}
	err := a.host.DB.View(func(tx *store.Tx) error {
		rows, err := records.Leases.List(tx, g.ID)
		for _, row := range rows {
			setLeaseRecord(g.Guest, row.Value)
		}
		return err
	})
	if err != nil {
		g.Log.Error("cannot read the lease record of the guest", "error", err)
	}
}

// UsedDiskPaths returns the disk files of all guests on this node except the one with UUID exceptID.
func (a *Manager) UsedDiskPaths(exceptID string) (used []string) {
	for _, g := range a.listWithRemoved() {
		if g.ID == exceptID {
			continue
		}
		for _, d := range g.Spec().Disks {
			used = append(used, g.DiskFile(d).Path)
			if d.Path != "" && d.Path != g.DiskFile(d).Path {
				used = append(used, d.Path)
			}
		}
	}
	return used
}

// SecondaryOf returns the secondary replication role of a guest, or nil if the guest is unknown.
func (a *Manager) SecondaryOf(uuid string) *replication.Secondary {
	if g := a.Get(uuid); g != nil {
		return g.Secondary
	}
	return nil
}

// ReplicationHandlers returns the handlers for replication connections from other nodes, keyed by
// purpose.
func (a *Manager) ReplicationHandlers() map[string]transport.ConnHandler {
	return a.host.replication.Handlers()
}

// ExpirePostCopyMemory deletes the memory that this node still holds for guests that left by
// post-copy migration, once their new owner has stopped requesting it.
func (a *Manager) ExpirePostCopyMemory(ctx context.Context) {
	a.host.replication.PrunePostCopyMemory(ctx)
}

// WaitForPostCopy waits until the new owners have pulled all guest memory that they need from this node.
func (a *Manager) WaitForPostCopy(ctx context.Context) {
	a.host.replication.WaitUntilPostCopyServed(ctx)
}

// NewGuestFromFiles returns a Guest for files that already exist on this node. The Manager does not
// know the guest until it is passed to Add.
func (a *Manager) NewGuestFromFiles(spec specs.Spec, local records.LocalState) *Guest {
	return a.NewGuestFromRecord(spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: 1, Version: 1}, local)
}

// NewGuest returns a new Guest. The Manager does not know the guest until it is passed to Add.
func (a *Manager) NewGuest(spec specs.Spec) *Guest { return a.NewGuestAtEpoch(spec, 1) }

// NewGuestAtEpoch returns a new Guest that may reuse the UUID of a removed guest. epoch must be higher
// than all epochs of the removed guest, and is 1 if there was none. pooled lists the disks that are
// outside the guest's directory. The Manager does not know the guest until it is passed to Add.
func (a *Manager) NewGuestAtEpoch(spec specs.Spec, epoch uint64, pooled ...records.RelocatedDisk) *Guest {
	return a.NewGuestFromRecord(spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: epoch, Version: 1}, records.LocalState{Relocated: pooled})
}

// Specs returns the specs of all guests.
func (a *Manager) Specs() (all []specs.Spec) {
	for _, g := range a.List() {
		all = append(all, g.Spec())
	}
	return all
}

// LookupSpec returns the spec of the named guest, and reports whether there is one.
func (a *Manager) LookupSpec(name string) (specs.Spec, bool) {
	if name == "" {
		return specs.Spec{}, false
	}
	g, err := a.Lookup(name)
	if err != nil {
		return specs.Spec{}, false
	}
	return g.Spec(), true
}
