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

// This file has the building blocks of GuestCommands that snapshots, backups and imports also use.

// CreateWithDefaults creates a guest, with the best available CPU model and I/O settings where the
// spec names none. If writeDisks is not nil, it is called to write the disks before the guest is
// registered.
func (c *GuestCommands) CreateWithDefaults(ctx context.Context, spec vm.Spec, skipAdmission bool, writeDisks func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, c, c.WithNewGuestDefaults(spec), createOptions{fresh: true, force: skipAdmission}, writeDisks)
}

// CreateGuestFromExactSpec creates a cloned or restored guest, which keeps the hardware in spec. If
// writeDisks is not nil, it is called to write the disks before the guest is registered.
func (c *GuestCommands) CreateGuestFromExactSpec(ctx context.Context, spec vm.Spec, skipAdmission bool, writeDisks func(context.Context, vm.Layout) error) (api.VM, error) {
	return create(ctx, c, spec, createOptions{force: skipAdmission}, writeDisks)
}

// CheckHardwareRestorable returns an error if a restore on this host cannot change a guest's
// hardware from currentSpec back to snapshotSpec.
func (c *GuestCommands) CheckHardwareRestorable(ctx context.Context, snapshotSpec, currentSpec vm.Spec) error {
	host, _ := c.hostFor(ctx, snapshotSpec)
	return specError(snapshotSpec.ValidateChange(currentSpec, host))
}

// CheckMemoryToStart returns an error if this host lacks the memory to start a stopped guest with
// spec.
func (c *GuestCommands) CheckMemoryToStart(operation string, spec vm.Spec) error {
	_, err := c.admitHere(operation, spec, false)
	return err
}

// CheckHostNetwork returns an error if this host lacks something that the guest's NICs need, such
// as a bridge. Call it before copying large amounts of data. Forwarded ports are not checked,
// because this guest or another may still be using them.
func (c *GuestCommands) CheckHostNetwork(operation string, spec vm.Spec, skipCheck bool) error {
	if skipCheck || c.CheckHostPrerequisites == nil {
		return nil
	}
	needs := vm.Spec{UUID: spec.UUID, NICs: slices.Clone(spec.NICs)}
	for i := range needs.NICs {
		needs.NICs[i].Forward = nil
	}
	if err := c.CheckHostPrerequisites(needs); err != nil {
		return api.Errorf(api.Unsafe, "%s: %v", operation, err).WithHint("Nothing was copied. Fix the problem and run the command again. With --force the guest is created anyway and stays stopped.")
	}
	return nil
}

// CheckGuestNotBusy returns an error if the guest cannot be captured or changed now, because it is
// frozen, migrating or streaming its disks from a backup. If the guest has just stopped,
// CheckGuestNotBusy first waits for the cleanup to finish.
func (c *GuestCommands) CheckGuestNotBusy(ctx context.Context, g *guest.Guest, operation string) error {
	if err := refuseIfFrozen(ctx, g, operation); err != nil {
		return err
	}
	if err := g.WaitForExitHandling(ctx); err != nil {
		return err
	}
	g.Primary.CancelBackgroundResync()
	now := g.State()
	switch {
	case now.Record().Migration != nil:
		return api.Errorf(api.Conflict, "%s %s: it is being migrated to the other node", operation, g.Name()).WithHint("Try again when the migration has finished.")
	case now.LocalState().PostCopy != nil:
		return api.Errorf(api.Conflict, "%s %s: its memory is still arriving from the other node", operation, g.Name()).WithHint("Try again in a moment.")
	case now.MigratingOffline():
		return refuseIfMigratingOffline(operation, g)
	case now.DiskHealth().SharedLost != "":
		return api.Errorf(api.Conflict, "%s %s: it waits for its shared storage: %s", operation, g.Name(), now.DiskHealth().SharedLost)
	}
	return refuseIfStreaming(operation, g)
}

// StartGuest starts a guest and waits until it runs. alreadyMeantToRun says that the guest's
// desired state was "running" before this call.
func (c *GuestCommands) StartGuest(ctx context.Context, g *guest.Guest, alreadyMeantToRun bool) error {
	return c.StartGuestWithin(ctx, g, alreadyMeantToRun, guest.StartTimeout)
}

// StartGuestWithin is like StartGuest with a custom timeout.
func (c *GuestCommands) StartGuestWithin(ctx context.Context, g *guest.Guest, alreadyMeantToRun bool, timeout time.Duration) error {
	if err := c.awaitLease(ctx, g); err != nil {
		return err
	}
	err := c.orderStart(ctx, g, func() (err error) {
		if !alreadyMeantToRun { // a guest that is meant to run is already counted in the memory check
			_, err = c.admitHere("start", g.Spec(), false)
		}
		return err
	})
	if err != nil {
		return err
	}
	return c.awaitStarted(ctx, g, alreadyMeantToRun, timeout)
}

// OwnedVMs describes the guests that this node owns, without specs or IP addresses. It does not
// contact the peer.
func (c *GuestCommands) OwnedVMs(ctx context.Context) []api.VM {
	var owned []*guest.Guest
	for _, g := range c.Guests.List() {
		if g.IsOwner() {
			owned = append(owned, g)
		}
	}
	list := make([]api.VM, len(owned))
	forEachParallel(len(owned), func(i int) {
		list[i] = viewBrief(ctx, c, owned[i], queryStateCached)
		list[i].Spec = nil
	})
	return list
}

// forEachParallel calls do for every i in [0, n), several at a time, so that one hung guest does
// not delay the others.
func forEachParallel(n int, do func(i int)) {
	const maxParallel = 8
	var all sync.WaitGroup
	slots := make(chan struct{}, maxParallel)
	for i := range n {
		slots <- struct{}{}
		all.Go(func() {
			defer func() { <-slots }()
			do(i)
		})
	}
	all.Wait()
}

// AwaitMigrationFinalized waits briefly if the guest has only just been migrated here, so that a script's next
// command is not refused. The caller must not hold the guest's OpLock.
func (c *GuestCommands) AwaitMigrationFinalized(ctx context.Context, g *guest.Guest) {
	awaitFinalized(ctx, g, c.Node)
}
