package node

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
type emptied struct {
	mu           sync.Mutex
	guests, done int
	moving       map[string]api.Migration // by guest name
}

// Emptying implements api.Hosts. It returns the progress of the current drain.
func (n *Node) Emptying(context.Context) (api.Emptying, error) {
	e := &n.emptied
	e.mu.Lock()
	defer e.mu.Unlock()
	moving := slices.Collect(maps.Values(e.moving))
	slices.SortFunc(moving, func(a, b api.Migration) int { return cmp.Compare(a.VM, b.VM) })
	return api.Emptying{Guests: e.guests, Done: e.done, Moving: append([]api.Migration{}, moving...)}, nil
}

// addGuests increases the number of guests to migrate.
func (e *emptied) more(guests int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests += guests
	if e.moving == nil {
		e.moving = map[string]api.Migration{}
	}
}

// reset clears the progress when the drain has finished.
func (e *emptied) over() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests, e.done, e.moving = 0, 0, nil
}

// update records the progress of one guest's migration.
func (e *emptied) tell(m api.Migration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.moving != nil && !m.Over() {
		e.moving[m.VM] = m
	}
}

// begin records that a guest's switchover has started. A migration that copies data reports further
// detail through update.
func (e *emptied) begin(g *guest.Guest) {
	e.tell(api.Migration{VM: g.Name(), Phase: string(migrate.StopAndCopy), Phases: []api.MigrationPhase{}})
}

// end counts a guest as done, whether or not it left the node.
func (e *emptied) end(g *guest.Guest) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.moving, g.Name())
	e.done++
}
