package service

import (
	"slices"
	"sync"

	"vmctl/vm"
)

// PendingGuests tracks guests whose disks are being created and that are not registered yet. The
// zero value is empty.
type PendingGuests struct {
	mu   sync.Mutex
	list []*pendingGuest
}

type pendingGuest struct {
	spec  vm.Spec
	files []string
}

// Begin tracks a guest and its disk files until untrack is called.
func (g *PendingGuests) Begin(spec vm.Spec, files []string) (end func()) {
	added := &pendingGuest{spec, files}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.list = append(g.list, added)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.list = slices.DeleteFunc(g.list, func(o *pendingGuest) bool { return o == added })
	}
}

// Specs returns the specs of the pending guests.
func (g *PendingGuests) Specs() (list []vm.Spec) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		list = append(list, o.spec)
	}
	return list
}

// Files returns the disk files of the pending guests.
func (g *PendingGuests) Files() (list []string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		list = append(list, o.files...)
	}
	return list
}
