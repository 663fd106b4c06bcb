package service

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// ResizeDisk implements api.Resizer.
func (c *Commands) ResizeDisk(ctx context.Context, name, diskName, size string, force bool) (api.VM, error) {
	growth, err := vm.ParseGrowth(size)
	if err != nil {
		return api.VM{}, api.Errorf(api.Usage, "resize disk %s of %s: %v", diskName, name, err)
	}
	g, err := c.ownGuest(name)
	if err != nil {
		return api.VM{}, err
	}
	awaitMoved(ctx, g, c.Node)
	g.Op.Lock()
	defer g.Op.Unlock()
	if err := refuseFrozen(ctx, g, "resize a disk of"); err != nil {
		return api.VM{}, err
	}
	if err := g.AwaitSettled(ctx); err != nil {
		return api.VM{}, err
	}
	warnings, err := c.resize(ctx, g, diskName, growth, force)
	if err != nil {
		return api.VM{}, resizeError(g.Name(), diskName, err)
	}
	v := c.view(ctx, g)
	v.Warnings = warnings
	return v, nil
}

// resizeError adds the attempted operation to err, unless err maps to an API error.
func resizeError(name, diskName string, err error) error {
	var said *api.Error
	if errors.As(specError(err), &said) {
		return said
	}
	return api.Errorf(api.Failed, "resize disk %s of %s: %v", diskName, name, err).WithHint("See `vmctl vm show %s`. A disk cannot become smaller.", name)
}

func (c *Commands) resize(ctx context.Context, g *guest.Guest, diskName string, growth vm.Growth, force bool) (warnings []string, err error) {
	i, err := diskNamed("resize", g.Spec(), diskName)
	if err != nil {
		return nil, err
	}
	if d := g.Spec().Disks[i]; d.OnBoard() {
		return nil, api.Errorf(api.Usage, "resize disk %s of %s: it is the memory of the guest's %s, and has one size", diskName, g.Name(), d.Bus)
	}
	m, err := g.Risen(ctx)
	if err != nil {
		return nil, err
	}
	if err := changeable(g, "resize"); err != nil {
		return nil, err
	}
	if err := refuseMoving("resize a disk of", g); err != nil {
		return nil, err
	}
	sizes, err := g.Protect.Sizes(ctx)
	if err != nil {
		return nil, err
	}
	// After a failover the spec may be ahead of the file, which grows when the guest starts.
	was := max(sizes[i].Size, int64(g.Spec().Disks[i].Size))
	want, err := growth.Of(was)
	switch {
	case err != nil:
		return nil, api.Errorf(api.Usage, "resize disk %s of %s: %v", diskName, g.Name(), err)
	case want < was:
		return nil, api.Errorf(api.Conflict, "resize disk %s of %s: the disk has %v, and %v is smaller: a disk only grows", diskName, g.Name(), vm.Size(was), vm.Size(want)).
			WithHint("Nothing was changed.")
	case want == was:
		return nil, g.Protect.KeepSize(i, want)
	}
	if warnings, err = c.admitGrowth(ctx, g, i, want-was, force); err != nil {
		return nil, err
	}
	if err := vm.MayGrow(g.Disk(g.Spec().Disks[i]), want); err != nil {
		return nil, fmt.Errorf("resize disk %s of %s: %w", diskName, g.Name(), err)
	}
	if m != nil {
		err = g.Protect.Grow(ctx, m, i, want)
	} else {
		err = c.growStopped(ctx, g, i, sizes, want)
	}
	if err != nil {
		return nil, err
	}
	c.Journal.Record(events.Info, "disk-resized", g.Name(), fmt.Sprintf("disk %s of %s has %v now; before it had %v", diskName, g.Name(), vm.Size(want), vm.Size(was)))
	return warnings, nil
}

// checkDisksChangeable returns an error if the guest's disks cannot be changed in its current
// state.
func changeable(g *guest.Guest, verb string) error {
	awaitAdopted(g)
	now := g.Now()
	switch {
	case now.Copying:
		return refuseCopying(verb+" a disk of", g)
	case now.Running() && !now.Leased():
		return api.Errorf(api.Unsafe, "%s a disk of %s: neither the peer nor the witness confirms that this node may run the guest", verb, g.Name()).
			WithHint("See `vmctl ha why %s`.", g.Name())
	case !now.Running() && now.Taking != nil: // its files are still a replica's
		return api.Errorf(api.Conflict, "%s a disk of %s: this node is still taking the guest over", verb, g.Name()).WithHint("Try again in a moment.")
	case !now.Running() && now.Wanted():
		return api.Errorf(api.Conflict, "%s a disk of %s: the guest is still starting", verb, g.Name()).
			WithHint("Try again when the guest runs, or stop it first with `vmctl vm stop %s`.", g.Name())
	case now.Restoring() != nil: // the next start would undo the change
		return api.Errorf(api.Conflict, "%s a disk of %s: the restore of snapshot %s is not finished", verb, g.Name(), now.Restoring().Name).
			WithHint("Start the guest to finish it, or restore the snapshot again with --no-memory.")
	}
	return refuseFilling(verb+" a disk of", g)
}

// awaitAdopted gives an agent that has just started time to adopt the guest's QEMU and get its
// first lease. Otherwise a script's next command would be refused.
func awaitAdopted(g *guest.Guest) {
	ctx, cancel := context.WithTimeout(context.Background(), moveAsk)
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool { return s.Known && (!s.Running() || s.Deadline != 0) })
}

// growStopped enlarges a stopped guest's disk locally, in the spec and on the peer. An unreachable
// peer catches up at the next resync or failover. That is safe because the existing data is
// unchanged and the new range is empty.
func (c *Commands) growStopped(ctx context.Context, g *guest.Guest, i int, sizes []records.DiskSize, size int64) error {
	spec := g.Spec()
	g.Ledger().Verify()
	if err := vm.GrowStopped(ctx, c.Host, spec.Disks[i], g.Disk(spec.Disks[i]), size); err != nil {
		return err
	}
	if err := errors.Join(g.Ledger().Reseal(spec.Disks[i].Name), g.Protect.KeepSize(i, size)); err != nil {
		return err
	}
	if spec.Protection.Level == vm.ProtectNone || !c.Core.PeerHeard() {
		return nil
	}
	sizes[i].Size = size
	err := c.Exchange.Now(ctx)
	if err == nil {
		err = g.Protect.GrowPeers(ctx, sizes)
	}
	if err != nil {
		c.Log.Info("the disk on the peer will grow later", "vm", spec.Name, "reason", err)
	}
	return nil
}

// admitGrowth returns an error if either host lacks the space to enlarge the disk, or if the peer
// is too old to enlarge its replica.
func (c *Commands) admitGrowth(ctx context.Context, g *guest.Guest, i int, more int64, force bool) (warnings []string, err error) {
	spec := g.Spec()
	free, err := c.Space.Free(g.Disk(spec.Disks[i]).Path)
	if err != nil {
		return nil, err
	}
	rooms := []admission.Room{{Node: c.Node, Free: free}}
	if other, paired := c.Members.Peer(); paired && spec.Protection.Level != vm.ProtectNone {
		if c.Core.PeerHeard() {
			if err := c.Exchange.Now(ctx); err != nil {
				c.Log.Info("cannot exchange the list of guests with the peer before a disk is enlarged", "error", err)
			}
		}
		said, heard := c.Exchange.Said()
		if heard != 0 && !said.Grows {
			return nil, api.Errorf(api.Conflict, "resize disk %s of %s: node %s runs an older version of vmctl, which cannot enlarge the replica", spec.Disks[i].Name, spec.Name, other.Name).
				WithHint("First upgrade vmctl on that node.")
		}
		if heard != 0 {
			rooms = append(rooms, admission.Room{Node: other.Name, Free: said.Room})
		}
	}
	admitted, err := admission.Growth(spec.Name, spec.Disks[i].Name, more, rooms, force)
	c.tellForced(spec.Name, admitted)
	return admitted.Warnings, err
}

// findDisk returns the index of the named disk in spec.
func diskNamed(verb string, spec vm.Spec, name string) (int, error) {
	var names []string
	for i, d := range spec.Disks {
		if d.Name == name {
			return i, nil
		}
		names = append(names, d.Name)
	}
	if len(names) == 0 {
		names = []string{"none"}
	}
	return 0, api.Errorf(api.NotFound, "%s disk %s of %s: the guest has no disk with that name", verb, name, spec.Name).WithHint("Its disks are: %s.", strings.Join(names, ", "))
}
