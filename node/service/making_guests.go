package service

import (
	"slices"
	"sync"

	"vmctl/vm"
)

// Guests are those whose disks are being made. Nobody else knows them yet. The zero value
// has none.
type Guests struct {
	mu   sync.Mutex
	list []*one
}

type one struct {
	spec  vm.Spec
	files []string
}

// Begin adds a guest and the files of its disks, until end is called.
func (g *Guests) Begin(spec vm.Spec, files []string) (end func()) {
	added := &one{spec, files}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.list = append(g.list, added)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.list = slices.DeleteFunc(g.list, func(o *one) bool { return o == added })
	}
}

// Specs are those of the guests.
func (g *Guests) Specs() (list []vm.Spec) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		list = append(list, o.spec)
	}
	return list
}

// Files are those of their disks.
func (g *Guests) Files() (list []string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		list = append(list, o.files...)
	}
	return list
}
