package capacity

import (
	"slices"
	"sync"

	"vmctl/vm"
)

// ProvisioningGuests tracks guests whose disks are being created and that are not registered yet. The
// zero value is empty.
type ProvisioningGuests struct {
	mu   sync.Mutex
	list []*pendingGuest
}

type pendingGuest struct {
	spec  vm.Spec
	files []string
}

// Track tracks a guest and its disk files until untrack is called.
func (g *ProvisioningGuests) Track(spec vm.Spec, diskPaths []string) (untrack func()) {
	added := &pendingGuest{spec, diskPaths}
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
func (g *ProvisioningGuests) Specs() (specs []vm.Spec) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		specs = append(specs, o.spec)
	}
	return specs
}

// DiskPaths returns the disk files of the pending guests.
func (g *ProvisioningGuests) DiskPaths() (paths []string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		paths = append(paths, o.files...)
	}
	return paths
}
