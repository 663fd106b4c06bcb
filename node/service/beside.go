package service

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
)

// Beside is what packages need of this one that do more for users.
type Beside struct{ *Commands }

// Own finds a guest that this node owns.
func (b Beside) Own(name string) (*guest.Guest, error) { return b.ownGuest(name) }

// Refuses is why no guest is made or started here by hand.
func (b Beside) Refuses(verb, name string) error { return b.refusesGuests(verb, name) }

// CreateNew creates a guest with the best hardware that its spec leaves open. fill, if not nil,
// writes to the disks before there is a guest.
func (b Beside) CreateNew(ctx context.Context, spec vm.Spec, force bool, fill func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, b.Commands, b.Equip(spec), creation{fresh: true, force: force}, fill)
}

// Create is CreateNew for a clone or a restored guest, which keeps its hardware.
func (b Beside) Create(ctx context.Context, spec vm.Spec, force bool, fill func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, b.Commands, spec, creation{force: force}, fill)
}

// Fits says why a guest cannot have the hardware of another time on this host.
func (b Beside) Fits(ctx context.Context, then, now vm.Spec) error {
	host, _ := b.hostFor(ctx, then)
	return specError(then.ValidateChange(now, host))
}

// HasMemory returns an error if a stopped guest with that spec could not start here for lack of memory.
func (b Beside) HasMemory(word string, spec vm.Spec) error {
	_, err := b.admitHere(word, spec, false)
	return err
}

// Equipped says why a guest cannot run on this host for lack of something like a bridge, before much is
// copied for it. Ports of the host may still be another guest's, or its own.
func (b Beside) Equipped(what string, spec vm.Spec, force bool) error {
	if force || b.Lacks == nil {
		return nil
	}
	needs := vm.Spec{UUID: spec.UUID, NICs: slices.Clone(spec.NICs)}
	for i := range needs.NICs {
		needs.NICs[i].Forward = nil
	}
	if err := b.Lacks(needs); err != nil {
		return api.Errorf(api.Unsafe, "%s: %v", what, err).WithHint("Nothing was copied. Mend that, and run the command again. With --force the guest is made all the same, and is off.")
	}
	return nil
}

// Settled says why a guest cannot be taken as it is now, or changed. It waits for what
// follows an end of it.
func (b Beside) Settled(ctx context.Context, g *guest.Guest, word string) error {
	if err := refuseFrozen(ctx, g, word); err != nil {
		return err
	}
	if err := g.AwaitSettled(ctx); err != nil {
		return err
	}
	now := g.Now()
	switch {
	case now.Record.Move != nil:
		return api.Errorf(api.Conflict, "%s %s: it is being moved to the other node", word, g.Name()).WithHint("Try again when it is there.")
	case now.Place.Arriving != nil:
		return api.Errorf(api.Conflict, "%s %s: its memory is still arriving from the other node", word, g.Name()).WithHint("Try again in a moment.")
	case now.Copying:
		return refuseCopying(word, g)
	}
	return refuseFilling(word, g)
}

// Run has a guest run, and waits until it does. wanted: it was to run before, too.
func (b Beside) Run(ctx context.Context, g *guest.Guest, wanted bool) error {
	return b.RunWithin(ctx, g, wanted, guest.StartBound)
}

// RunWithin is Run of a guest whose start may take longer.
func (b Beside) RunWithin(ctx context.Context, g *guest.Guest, wanted bool, bound time.Duration) error {
	if err := b.leaseable(ctx, g); err != nil {
		return err
	}
	err := b.orderStart(ctx, g, func() (err error) {
		if !wanted { // else its memory is counted already
			_, err = b.admitHere("start", g.Spec(), false)
		}
		return err
	})
	if err != nil {
		return err
	}
	return b.awaitUp(ctx, g, wanted, bound)
}

// Here are the guests that this node owns, as it sees them, without addresses: nobody else is asked.
func (b Beside) Here(ctx context.Context) []api.VM {
	var owned []*guest.Guest
	for _, g := range b.Guests.List() {
		if g.IsMine() {
			owned = append(owned, g)
		}
	}
	list := make([]api.VM, len(owned))
	Each(len(owned), func(i int) {
		list[i] = viewBriefly(ctx, b.Commands, owned[i], Glance)
		list[i].Spec = nil
	})
	return list
}

// Each does something for every i below n, some at a time: a guest that hangs does not
// hold up the others.
func Each(n int, do func(i int)) {
	const atOnce = 8
	var all sync.WaitGroup
	turns := make(chan struct{}, atOnce)
	for i := range n {
		turns <- struct{}{}
		all.Go(func() {
			defer func() { <-turns }()
			do(i)
		})
	}
	all.Wait()
}
