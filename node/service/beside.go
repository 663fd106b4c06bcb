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

// InternalAPI exposes the building blocks of Commands to other features, such as snapshots, backups
// and imports.
type Beside struct{ *Commands }

// OwnedGuest returns the named guest, or an error if this node does not own it.
func (b Beside) Own(name string) (*guest.Guest, error) { return b.ownGuest(name) }

// CheckAcceptsGuests returns an error if users may not create or start guests on this node, because
// it is in maintenance or shutting down.
func (b Beside) Refuses(verb, name string) error { return b.refusesGuests(verb, name) }

// CreateNew creates a guest, choosing the best hardware where the spec leaves it open. If fill is
// not nil, it is called to write the disks before the guest is registered.
func (b Beside) CreateNew(ctx context.Context, spec vm.Spec, force bool, fill func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, b.Commands, b.Equip(spec), creation{fresh: true, force: force}, fill)
}

// Create is like CreateNew for a cloned or restored guest, which keeps its hardware.
func (b Beside) Create(ctx context.Context, spec vm.Spec, force bool, fill func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, b.Commands, spec, creation{force: force}, fill)
}

// CheckHardware returns an error if a guest cannot go back from its current spec to an earlier one
// on this host.
func (b Beside) Fits(ctx context.Context, then, now vm.Spec) error {
	host, _ := b.hostFor(ctx, then)
	return specError(then.ValidateChange(now, host))
}

// CheckMemory returns an error if this host lacks the memory to start a stopped guest with spec.
func (b Beside) HasMemory(word string, spec vm.Spec) error {
	_, err := b.admitHere(word, spec, false)
	return err
}

// CheckPrerequisites returns an error if this host lacks something the guest needs, such as a
// bridge. Call it before copying large amounts of data. Forwarded ports are not checked, because
// this guest or another may still hold them.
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

// CheckSettled returns an error if the guest cannot be captured or changed in its current state. If
// the guest has just stopped, it first waits for the cleanup to finish.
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

// StartGuest starts a guest and waits until it runs. wanted tells whether the guest was already
// meant to run.
func (b Beside) Run(ctx context.Context, g *guest.Guest, wanted bool) error {
	return b.RunWithin(ctx, g, wanted, guest.StartBound)
}

// StartGuestWithin is like StartGuest with a custom timeout.
func (b Beside) RunWithin(ctx context.Context, g *guest.Guest, wanted bool, bound time.Duration) error {
	if err := b.leaseable(ctx, g); err != nil {
		return err
	}
	err := b.orderStart(ctx, g, func() (err error) {
		if !wanted { // otherwise its memory is already counted
			_, err = b.admitHere("start", g.Spec(), false)
		}
		return err
	})
	if err != nil {
		return err
	}
	return b.awaitUp(ctx, g, wanted, bound)
}

// OwnedVMs describes the guests that this node owns, without specs or IP addresses. It does not
// contact the peer.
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

// forEachParallel calls do for every i in [0, n), several at a time, so that one hung guest does
// not delay the others.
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
