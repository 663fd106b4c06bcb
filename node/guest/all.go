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

// All are all guests this node knows of, its own and the peer's.
type All struct {
	host *Host

	removed []*Guest // of which an earlier agent has left something; nobody knows them any more

	mu    sync.Mutex
	byID  map[string]*Guest
	order []*Guest          // those of byID, sorted when they were listed last; nil: byID has changed
	going map[string]*Guest // removed, with something left here
	ctx   context.Context   // nil before Run
	tasks sync.WaitGroup
}

// NewAll has none before Load.
func NewAll(host *Host) *All {
	return &All{host: host, byID: map[string]*Guest{}, going: map[string]*Guest{}}
}

// Load makes a guest of every stored record. They live once Run is called.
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

// loadRemoved has a removal go on that the end of an earlier agent cut off.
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

// Run lives every guest until ctx ends and waits for them.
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

// begin has a guest live. It is called with a.mu held.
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

// Ends says whether the agent is about to end.
func (a *All) Ends() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ctx != nil && a.ctx.Err() != nil
}

// Settle waits until every guest knows what an earlier agent left running, for
// bound at most: a frozen guest is adopted only with its next lease.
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

// Add takes a guest in; it lives from now on.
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

// leaving is the guest with a UUID that is removed, while something of it is left here; nil:
// there is none.
func (a *All) leaving(id string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if g := a.byID[id]; g != nil && g.Now().Gone {
		return g
	}
	return a.going[id]
}

// AwaitCleaned waits until nothing is left here of a removed guest.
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

// Get is the guest with a UUID; nil: there is none.
func (a *All) Get(id string) *Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.byID[id]
}

// List gives all guests by name.
func (a *All) List() []*Guest {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.order == nil {
		a.order = slices.Collect(maps.Values(a.byID))
	}
	// A guest can be renamed. Sorting a sorted list takes linear time.
	slices.SortFunc(a.order, func(a, b *Guest) int { return strings.Compare(a.Name(), b.Name()) })
	return slices.Clone(a.order)
}

// Named finds a guest by name or UUID. Two nodes that could not hear each other
// may have given one name twice; then only the UUID will do.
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

// NameOf is for people: the UUID if the guest is not known.
func (a *All) NameOf(id ha.GuestID) string {
	if g := a.Get(string(id)); g != nil {
		return g.Name()
	}
	return string(id)
}

// Learn takes over what the peer wrote of a guest.
func (a *All) Learn(id string, record records.Guest) {
	g := a.Get(id)
	switch {
	case !record.Removed && a.leaving(id) != nil: // it was restored: its files here are to go first
		a.tasks.Go(func() { a.learnAgain(id) })
	case g == nil && !record.Removed:
		g = New(a.host, id, record, a.placeOf(id))
		g.Standby.LookAtHost() // who has just made it hears of it with the answer
		a.Add(g)
		a.recall(g)
	case g != nil:
		g.Learn(record)
	}
}

// learnAgain takes in a guest that was removed and made again.
func (a *All) learnAgain(id string) {
	a.mu.Lock()
	ctx := a.ctx
	a.mu.Unlock()
	if ctx == nil || a.AwaitCleaned(ctx, id) != nil {
		return // the next agent does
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

// placeOf reads what is here of a guest that this node may have known before. One that has
// lost its database finds beside the disks that it wrote to them: they are not replaced
// by a replica as if they were nobody's.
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

// recall tells a guest that came after its lease record who owns it. It is
// known to others already, so a newer record is not missed.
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

// UsedDisks lists the disk files of all guests here but one.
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

// Standby is this node's side of a guest while another owns it; nil: the guest is not
// known.
func (a *All) Standby(id string) *replication.StandbySide {
	if g := a.Get(id); g != nil {
		return g.Standby
	}
	return nil
}

// Handlers serve the connections of guests' owners, by purpose.
func (a *All) Handlers() map[string]transport.Handler { return a.host.Standby.Handlers() }

// KeepShelf removes the memory of guests that have moved, once nobody asks for it.
func (a *All) KeepShelf(ctx context.Context) { a.host.Standby.KeepShelf(ctx) }

// AwaitShelf waits until the other node has all of the memory that it takes from here.
func (a *All) AwaitShelf(ctx context.Context) { a.host.Standby.AwaitShelf(ctx) }

// Found is a guest whose files are here already; see Add.
func (a *All) Found(spec vm.Spec, place records.Place) *Guest {
	return New(a.host, spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: 1, Version: 1}, place)
}

// New is a guest that nobody knows yet; see Add.
func (a *All) New(spec vm.Spec) *Guest { return a.Again(spec, 1) }

// Again is New for one that has the UUID of a removed guest: its first epoch follows those.
func (a *All) Again(spec vm.Spec, epoch uint64) *Guest {
	return New(a.host, spec.UUID, records.Guest{Spec: spec, Created: time.Now(), Epoch: epoch, Version: 1}, records.Place{})
}
