package migration

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
)

// drainProgress tracks the progress of a drain for clients that wait for it.
type drainProgress struct {
	mu           sync.Mutex
	guests, done int
	migrations   map[string]api.Migration // by guest name
}

// Emptying returns the progress of the current drain, which moves all guests off this node. It
// implements api.MaintenanceManager.
func (d *Drainer) Emptying(context.Context) (api.DrainProgress, error) {
	e := &d.drain
	e.mu.Lock()
	defer e.mu.Unlock()
	moving := slices.Collect(maps.Values(e.migrations))
	slices.SortFunc(moving, func(a, b api.Migration) int { return cmp.Compare(a.VM, b.VM) })
	return api.DrainProgress{Guests: e.guests, Done: e.done, Moving: append([]api.Migration{}, moving...)}, nil
}

// addGuests increases the number of guests to migrate.
func (e *drainProgress) addGuests(guests int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests += guests
	if e.migrations == nil {
		e.migrations = map[string]api.Migration{}
	}
}

// reset clears the progress when the drain has finished.
func (e *drainProgress) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests, e.done, e.migrations = 0, 0, nil
}

// update records the progress of one guest's migration.
func (e *drainProgress) update(m api.Migration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.migrations != nil && !m.Over() {
		e.migrations[m.VM] = m
	}
}

// begin lists a guest as being moved to the peer, in the phase stop-and-copy. If the guest needs a
// full migration, update later reports the actual phase.
func (e *drainProgress) begin(g *guest.Guest) {
	e.update(api.Migration{VM: g.Name(), Phase: string(migrate.StopAndCopy), Phases: []api.MigrationPhase{}})
}

// end counts a guest as done, whether or not it left the node.
func (e *drainProgress) end(g *guest.Guest) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.migrations, g.Name())
	e.done++
}
