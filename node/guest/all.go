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
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm"
)

// Manager holds all guests that this node knows, whichever node owns them, and runs their
// goroutines.
type All struct {
	host *Host

	removed []*Guest // removed guests whose files a previous agent left

	mu    sync.Mutex
	byID  map[string]*Guest
	order []*Guest          // cached values of byID, sorted by List; nil if stale
	going map[string]*Guest // removed guests whose cleanup has not finished
	ctx   context.Context   // nil before Run
	tasks sync.WaitGroup
}

// NewManager returns an empty Manager. Call Load to populate it.
func NewAll(host *Host) *All {
	return &All{host: host, byID: map[string]*Guest{}, going: map[string]*Guest{}}
}

// Load creates a Guest for every stored record. Their goroutines start when Run is called.
func (a *All) Load() error {
	return a.host.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Guests.Prefix(tx, "") {
			if err != nil {
				return fmt.Errorf("load the guests: %w", err)
			}
			place, err := records.Places.Get(tx, row.Key)
			if err != nil && !errors.Is(err, store.ErrNotFound) {
				return fmt.Errorf("load the place of guest %s: %w", row.Value.Spec.Name, err)
			}
			if row.Value.Removed {
				a.loadRemoved(row.Key, row.Value, place.Value)
				continue
			}
			a.Add(New(a.host, row.Key, row.Value, place.Value))
		}
		return nil
	})
}

// loadRemoved queues the cleanup of a removed guest that a previous agent did not finish.
func (a *All) loadRemoved(id string, record records.Guest, place records.Place) {
	g := New(a.host, id, record, records.Place{
		Replica: place.Replica, Epoch: place.Epoch, Left: place.Left, Moved: place.Moved, UserFiles: place.UserFiles, Unused: place.Unused,
	})
	if _, err := os.Stat(g.Layout.State); errors.Is(err, fs.ErrNotExist) {
		return
	}
	g.Forget()
	a.removed = append(a.removed, g)
}

// Run runs every guest's reconcile loop until ctx is done, then waits for the loops to exit.
func (a *All) Run(ctx context.Context) {
	a.mu.Lock()
	a.ctx = ctx
	for _, g := range a.removed {
		a.going[g.ID] = g
		a.begin(g, func(*Guest) {})
	}
	for _, g := range a.byID {
		a.begin(g, a.drop)
	}
	a.mu.Unlock()
	<-ctx.Done()
	a.tasks.Wait()
}

// startLoop starts a guest's goroutine. The caller must hold a.mu.
func (a *All) begin(g *Guest, drop func(*Guest)) {
	ctx := a.ctx
	a.tasks.Go(func() {
		g.live(ctx, drop)
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.going[g.ID] == g {
			delete(a.going, g.ID)
		}
	})
}

// IsStopping reports whether the agent is shutting down.
func (a *All) Ends() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ctx != nil && a.ctx.Err() != nil
}

// WaitForAdoption waits until every guest has checked for a process left by a previous agent. The
// timeout is needed because a frozen guest is adopted only once it has a new lease.
func (a *All) Settle(ctx context.Context, bound time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, bound)
	defer cancel()
	for _, g := range a.List() {
		select {
		case <-g.known:
		case <-ctx.Done():
			return
		}
	}
}

// Add registers a guest and, if Run has been called, starts its goroutine.
func (a *All) Add(g *Guest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.byID[g.ID], a.order = g, nil
	if a.ctx != nil {
		a.begin(g, a.drop)
	}
}

func (a *All) drop(g *Guest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.byID, g.ID)
	a.order = nil
	a.going[g.ID] = g
}

// pendingRemoval returns the removed guest with the given UUID while its cleanup is unfinished, and
// nil otherwise.
func (a *All) leaving(id string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if g := a.byID[id]; g != nil && g.Now().Gone {
		return g
	}
	return a.going[id]
}

// AwaitCleaned waits until the cleanup of a removed guest has finished on this node.
func (a *All) AwaitCleaned(ctx context.Context, id string) error {
	g := a.leaving(id)
	if g == nil {
		return nil
	}
	select {
	case <-g.cleaned:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Get returns the guest with the given UUID, or nil if there is none.
func (a *All) Get(id string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.byID[id]
}

// List returns all guests, sorted by name.
func (a *All) List() []*Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.order == nil {
		a.order = slices.Collect(maps.Values(a.byID))
	}
	// Sort on every call, because a guest can be renamed. Sorting a sorted list takes linear time.
	slices.SortFunc(a.order, func(a, b *Guest) int { return strings.Compare(a.Name(), b.Name()) })
	return slices.Clone(a.order)
}

// Lookup finds a guest by name or UUID. During a partition each node may have created a guest with
// the same name. Lookup then fails with a conflict, and only the UUID identifies the guest.
func (a *All) Named(name string) (found *Guest, err error) {
	if g := a.Get(name); g != nil {
		return g, nil
	}
	for _, g := range a.List() {
		if g.Name() != name {
			continue
		}
		if found != nil {
			return nil, api.Errorf(api.Conflict, "two guests have the name %q: %s on node %s and %s on node %s", name, found.ID, found.OwnerName(), g.ID, g.OwnerName()).
				WithHint("Use the UUID of the guest instead of its name.")
		}
		found = g
	}
	if found != nil {
		return found, nil
	}
	return nil, api.Errorf(api.NotFound, "no guest is named %q", name).WithHint("`vmctl vm ls` lists them.")
}

// NameOf returns a guest's name for display, or its UUID if the guest is unknown.
func (a *All) NameOf(id ha.GuestID) string {
	if g := a.Get(string(id)); g != nil {
		return g.Name()
	}
	return string(id)
}

// MergeRecord applies a guest record received from the peer, and adds the guest if it is new.
func (a *All) Learn(id string, record records.Guest) {
	g := a.Get(id)
	switch {
	case !record.Removed && a.leaving(id) != nil: // recreated by a restore: delete the old files first
		a.tasks.Go(func() { a.learnAgain(id) })
	case g == nil && !record.Removed:
		g = New(a.host, id, record, a.placeOf(id))
		g.Standby.LookAtHost() // so the reply to the creator lists missing prerequisites
		a.Add(g)
		a.recall(g)
	case g != nil:
		g.Learn(record)
	}
}

// addAfterCleanup adds a guest that was removed and then recreated, once the old guest's cleanup
// has finished.
func (a *All) learnAgain(id string) {
	a.mu.Lock()
	ctx := a.ctx
	a.mu.Unlock()
	if ctx == nil || a.AwaitCleaned(ctx, id) != nil {
		return // the next agent adds the guest
	}
	err := a.host.DB.View(func(tx *store.Tx) error {
		row, err := records.Guests.Get(tx, id)
		if err == nil {
			a.Learn(id, row.Value)
		}
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		a.host.Runner.Log.Error("cannot read the record of a guest", "guest", id, "error", err)
	}
}

// loadLocalState reads the local state of a guest that this node may have known before. If the
// database was lost, it falls back to the label next to the disks, which records whether this node
// wrote to them. This keeps such disks from being overwritten by a replica.
func (a *All) placeOf(id string) records.Place {
	var row store.Row[records.Place]
	err := a.host.DB.View(func(tx *store.Tx) (err error) {
		row, err = records.Places.Get(tx, id)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		label, _ := records.ReadLabel(a.host.State.Layout(id).State)
		switch {
		case label.UUID != id:
			return records.Place{}
		case label.IsCopy():
			return records.Place{Moved: label.Moved, UserFiles: label.UserFiles}
		}
		return label.Place()
	}
	if err != nil {
		a.host.Runner.Log.Error("cannot read where the files of the guest are", "guest", id, "error", err)
	}
	return row.Value
}

// loadOwner sets the owner of a guest whose lease record arrived before its guest record. The guest
// must already be registered, so that a newer lease record is not missed.
func (a *All) recall(g *Guest) {
	err := a.host.DB.View(func(tx *store.Tx) error {
		row, err := records.Leases.Get(tx, g.ID)
		if err == nil {
			g.Place(row.Value.Owner, row.Value.Epoch)
		}
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		g.Log.Error("cannot read the lease record of the guest", "error", err)
	}
}

// UsedDisks returns the disk files of all guests on this node except the one with UUID exceptID.
func (a *All) UsedDisks(but string) (used []string) {
	for _, g := range a.List() {
		if g.ID == but {
			continue
		}
		for _, d := range g.Spec().Disks {
			used = append(used, g.Disk(d).Path)
			if d.Path != "" && d.Path != g.Disk(d).Path {
				used = append(used, d.Path)
			}
		}
	}
	return used
}

// Secondary returns the secondary replication role of a guest, or nil if the guest is unknown.
func (a *All) Standby(id string) *replication.StandbySide {
	if g := a.Get(id); g != nil {
		return g.Standby
	}
	return nil
}

// Handlers returns the handlers for replication connections from the peer, keyed by purpose.
func (a *All) Handlers() map[string]transport.Handler { return a.host.Standby.Handlers() }

// ExpirePostCopyMemory deletes the memory of guests that have migrated away, once the peer no
// longer requests it.
func (a *All) KeepShelf(ctx context.Context) { a.host.Standby.KeepShelf(ctx) }

// WaitForPostCopy waits until the peer has pulled all guest memory that it needs from this node.
func (a *All) AwaitShelf(ctx context.Context) { a.host.Standby.AwaitShelf(ctx) }

// NewFromFiles returns an unregistered Guest for files that already exist on this node. Register it
// with Add.
func (a *All) Found(spec vm.Spec, place records.Place) *Guest {
	return New(a.host, spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: 1, Version: 1}, place)
}

// New returns a new, unregistered Guest. Register it with Add.
func (a *All) New(spec vm.Spec) *Guest { return a.Again(spec, 1) }

// NewAtEpoch is like New, for a guest that reuses the UUID of a removed guest. epoch must be higher
// than all epochs of the removed guest.
func (a *All) Again(spec vm.Spec, epoch uint64) *Guest {
	return New(a.host, spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: epoch, Version: 1}, records.Place{})
}
