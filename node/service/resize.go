package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// ResizeDisk enlarges a guest's disk. size is either the new size, such as "20G", or an increment,
// such as "+5G".
func (c *GuestCommands) ResizeDisk(ctx context.Context, guestName, diskName, size string, skipSpaceCheck bool) (api.VM, error) {
	growth, err := vm.ParseDiskResize(size)
	if err != nil {
		return api.VM{}, api.Errorf(api.Usage, "resize disk %s of %s: %v", diskName, guestName, err)
	}
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}
	awaitFinalized(ctx, g, c.Node)
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if err := refuseIfFrozen(ctx, g, "resize a disk of"); err != nil {
		return api.VM{}, err
	}
	if err := g.WaitForExitHandling(ctx); err != nil {
		return api.VM{}, err
	}
	warnings, err := c.resize(ctx, g, diskName, growth, skipSpaceCheck)
	if err != nil {
		return api.VM{}, resizeError(g.Name(), diskName, err)
	}
	v := c.view(ctx, g)
	v.Warnings = warnings
	return v, nil
}

// resizeError adds the attempted operation to err, unless err maps to an API error.
func resizeError(name, diskName string, err error) error {
	var apiErr *api.Error
	if errors.As(specError(err), &apiErr) {
		return apiErr
	}
	return api.Errorf(api.Failed, "resize disk %s of %s: %v", diskName, name, err).WithHint("See `vmctl vm show %s`. A disk cannot become smaller.", name)
}

func (c *GuestCommands) resize(ctx context.Context, g *guest.Guest, diskName string, growth vm.DiskResize, force bool) (warnings []string, err error) {
	i, err := findDisk("resize", g.Spec(), diskName)
	if err != nil {
		return nil, err
	}
	if d := g.Spec().Disks[i]; d.IsFirmwareOrTPM() {
		return nil, api.Errorf(api.Usage, "resize disk %s of %s: it stores the state of the guest's %s, and has a fixed size", diskName, g.Name(), d.Bus)
	}
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkDisksChangeable(g, "resize"); err != nil {
		return nil, err
	}
	if err := refuseIfDisksBusy("resize a disk of", g); err != nil {
		return nil, err
	}
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return nil, err
	}
	// After a failover, the size in the spec may exceed that of the file, which grows when the
	// guest starts.
	oldSize := max(sizes[i].Size, int64(g.Spec().Disks[i].Size))
	newSize, err := growth.TargetSize(oldSize)
	switch {
	case err != nil:
		return nil, api.Errorf(api.Usage, "resize disk %s of %s: %v", diskName, g.Name(), err)
	case newSize < oldSize:
		return nil, api.Errorf(api.Conflict, "resize disk %s of %s: the disk has %v, and %v is smaller: a disk only grows", diskName, g.Name(), vm.Size(oldSize), vm.Size(newSize)).
			WithHint("Nothing was changed.")
	case newSize == oldSize:
		return nil, g.Primary.RecordDiskSize(i, newSize)
	}
	d := g.Spec().Disks[i]
	if path := g.DiskFile(d).Path; !disk.IsHostDevice(path) {
		newSize = c.RoundedSize(g.ID, newSize, cmp.Or(c.Pools.Of(path), vm.LocalPool), cmp.Or(c.replicaPool(g, d.Name), vm.LocalPool))
	} else if size, _ := disk.RawSize(path); size != newSize {
		return nil, api.Errorf(api.Conflict, "resize disk %s of %s: the device %s has %v", diskName, g.Name(), path, vm.Size(size)).WithHint("First enlarge the device, and then give its exact size.")
	} else {
		g.Ledger().InvalidateModifiedImages() // the resync must not assume that the new part is empty
	}
	if d.IsShared() && m == nil {
		if err := c.reserveSharedDisks(ctx, g, "resize a disk of"); err != nil {
			return nil, err
		}
	}
	if warnings, err = c.admitGrowth(ctx, g, i, newSize-oldSize, force); err != nil {
		return nil, err
	}
	if err := vm.CheckDiskFileSizeLimit(g.DiskFile(g.Spec().Disks[i]), newSize); err != nil {
		return nil, fmt.Errorf("resize disk %s of %s: %w", diskName, g.Name(), err)
	}
	if m != nil {
		err = g.Primary.GrowDisk(ctx, m, i, newSize)
	} else {
		err = c.growStopped(ctx, g, i, sizes, newSize)
	}
	if err != nil {
		return nil, err
	}
	c.Journal.Record(events.Info, "disk-resized", g.Name(), fmt.Sprintf("disk %s of %s was resized to %v from %v", diskName, g.Name(), vm.Size(newSize), vm.Size(oldSize)))
	return warnings, nil
}

// checkDisksChangeable returns an error if the guest's disks cannot be changed in its current
// state.
func checkDisksChangeable(g *guest.Guest, verb string) error {
	awaitAdopted(g)
	g.Primary.CancelBackgroundResync()
	now := g.State()
	switch {
	case now.MigratingOffline():
		return refuseIfMigratingOffline(verb+" a disk of", g)
	case now.IsRunning() && !now.HasLease():
		return api.Errorf(api.Unsafe, "%s a disk of %s: neither the peer nor the witness confirms that this node may run the guest", verb, g.Name()).
			WithHint("See `vmctl ha why %s`.", g.Name())
	case !now.IsRunning() && now.PendingFailover() != nil: // the disk files have not been promoted from a replica yet
		return api.Errorf(api.Conflict, "%s a disk of %s: the failover or switchover to this node has not finished", verb, g.Name()).WithHint("Try again in a moment.")
	case !now.IsRunning() && now.ShouldRun():
		return api.Errorf(api.Conflict, "%s a disk of %s: the guest is still starting", verb, g.Name()).
			WithHint("Try again when the guest runs, or stop it first with `vmctl vm stop %s`.", g.Name())
	case now.PendingRestore() != nil: // the next start would undo the change
		return api.Errorf(api.Conflict, "%s a disk of %s: the restore of snapshot %s is not finished", verb, g.Name(), now.PendingRestore().Name).
			WithHint("Start the guest to finish it, or restore the snapshot again with --no-memory.")
	}
	return refuseIfStreaming(verb+" a disk of", g)
}

// awaitAdopted gives an agent that has just started time to adopt the guest's QEMU and get its
// first lease. Otherwise a script's next command would be refused.
func awaitAdopted(g *guest.Guest) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool {
		return s.CheckedForLeftoverQEMU() && (!s.IsRunning() || s.LeaseDeadline() != 0)
	})
}

// growStopped enlarges a stopped guest's disk locally, in the spec and on the peer. An unreachable
// peer catches up at the next resync or failover. That is safe because the existing data is
// unchanged and the new range is empty.
func (c *GuestCommands) growStopped(ctx context.Context, g *guest.Guest, i int, sizes []records.DiskSize, size int64) error {
	spec := g.Spec()
	g.Ledger().InvalidateModifiedImages()
	if err := vm.GrowStoppedDisk(ctx, c.Host, spec.Disks[i], g.DiskFile(spec.Disks[i]), size); err != nil {
		return err
	}
	if err := errors.Join(g.Ledger().UpdateImageFingerprint(spec.Disks[i].Name), g.Primary.RecordDiskSize(i, size)); err != nil {
		return err
	}
	if spec.Protection.Level == vm.ProtectNone || !c.Core.IsReachable(c.partnerOf(g.ID)) {
		return nil
	}
	sizes[i].Size = size
	err := c.RecordSyncer.SyncWith(ctx, c.Members.PartnerOf(g.ID))
	if err == nil {
		err = g.Primary.GrowReplica(ctx, sizes)
	}
	if err != nil {
		c.Log.Info("the disk on the peer will grow later", "vm", spec.Name, "reason", err)
	}
	return nil
}

// admitGrowth returns an error if either host lacks the space to enlarge the disk, or if the peer
// is too old to enlarge its replica.
func (c *GuestCommands) admitGrowth(ctx context.Context, g *guest.Guest, i int, more int64, force bool) (warnings []string, err error) {
	spec := g.Spec()
	free, err := c.Space.UnreservedBytes(g.DiskFile(spec.Disks[i]).Path)
	if err != nil {
		return nil, err
	}
	if disk.IsHostDevice(g.DiskFile(spec.Disks[i]).Path) { // the device has grown already
		free = math.MaxInt64 / 4
	}
	spaces := []admission.FreeDiskSpace{{Node: c.Node, Free: free}}
	if partner := c.partnerOf(g.ID); partner != "" && spec.Protection.Level != vm.ProtectNone && !spec.Disks[i].IsShared() {
		if c.Core.IsReachable(partner) {
			if err := c.RecordSyncer.SyncWith(ctx, c.Members.PartnerOf(g.ID)); err != nil {
				c.Log.Info("cannot exchange the list of guests with the peer before a disk is enlarged", "error", err)
			}
		}
		peerInfo, received := c.RecordSyncer.PeerInfo(partner)
		if received != 0 && !peerInfo.GrowsReplicas {
			return nil, api.Errorf(api.Conflict, "resize disk %s of %s: node %s runs an older version of vmctl, which cannot enlarge the replica", spec.Disks[i].Name, spec.Name, partner).
				WithHint("First upgrade vmctl on that node.")
		}
		if received != 0 {
			space, _, err := c.peerSpace(partner, cmp.Or(c.replicaPool(g, spec.Disks[i].Name), vm.LocalPool))
			if err != nil {
				return nil, err
			}
			spaces = append(spaces, space)
		}
	}
	admitted, err := admission.CheckDiskGrowth(spec.Name, spec.Disks[i].Name, more, spaces, force)
	c.recordForced(spec.Name, admitted)
	return admitted.Warnings, err
}

// findDisk returns the index of the named disk in spec.
func findDisk(verb string, spec vm.Spec, name string) (int, error) {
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
