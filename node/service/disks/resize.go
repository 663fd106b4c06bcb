package disks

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
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// ResizeDisk enlarges a guest's disk. size is either the new size, such as "20G", or an increment,
// such as "+5G".
func (e *Editor) ResizeDisk(ctx context.Context, guestName, diskName, size string, skipSpaceCheck bool) (v api.VM, err error) {
	growth, err := specs.ParseDiskResize(size)
	if err != nil {
		return api.VM{}, api.Errorf(api.Usage, "resize disk %s of %s: %v", diskName, guestName, err)
	}
	g, err := e.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}

	command := guest.Command{
		Kind: operation.GrowDisk, Params: operation.GrowDiskParams{Disk: diskName},
		Attempt: "resize a disk of", RefuseIf: []guest.Conflict{guest.Frozen}, InOneStep: true,
	}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) error {
		if err := g.WaitForExitHandling(ctx); err != nil {
			return err
		}

		warnings, err := e.resize(ctx, g, op, diskName, growth, skipSpaceCheck)
		if err != nil {
			return resizeError(g.Name(), diskName, err)
		}

		v = e.viewer.View(ctx, g)
		v.Warnings = warnings
		return nil
	})
	return v, err
}

// resizeError adds the attempted operation to err, unless err maps to an API error.
func resizeError(name, diskName string, err error) error {
	var apiErr *api.Error
	if errors.As(service.SpecError(err), &apiErr) {
		return apiErr
	}
	return api.Errorf(api.Failed, "resize disk %s of %s: %v", diskName, name, err).WithHint("See `vmctl vm show %s`. A disk cannot become smaller.", name)
}

func (e *Editor) resize(ctx context.Context, g *guest.Guest, op *guest.Operation, diskName string, growth specs.DiskResize,
	force bool,
) (warnings []string, err error) {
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
	if err := g.RefuseIf(ctx, "resize a disk of", guest.DisksUnsettled, guest.DamagedImage); err != nil {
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
		return nil, api.Errorf(api.Conflict, "resize disk %s of %s: the disk has %v, and %v is smaller: a disk only grows",
			diskName, g.Name(), specs.Size(oldSize), specs.Size(newSize)).
			WithHint("Nothing was changed.")
	case newSize == oldSize:
		return nil, g.Primary.RecordDiskSize(i, newSize)
	}
	d := g.Spec().Disks[i]
	if path := g.DiskFile(d).Path; !disk.IsHostDevice(path) {
		newSize = e.storage.RoundedSize(g.ID, newSize, cmp.Or(e.pools.Of(path), specs.LocalPool), cmp.Or(e.storage.ReplicaPool(g, d.Name), specs.LocalPool))
	} else if size, _ := disk.RawSize(path); size != newSize {
		return nil, api.Errorf(api.Conflict, "resize disk %s of %s: the device %s has %v", diskName, g.Name(), path, specs.Size(size)).
			WithHint("First enlarge the device, and then give its exact size.")
	} else {
		g.Ledger().InvalidateModifiedImages() // the resync must not assume that the new part is empty
	}
	if d.IsShared() && m == nil {
		if err := e.storage.ReserveSharedDisks(ctx, g, "resize a disk of"); err != nil {
			return nil, err
		}
	}
	if warnings, err = e.admitGrowth(ctx, g, i, newSize-oldSize, force); err != nil {
		return nil, err
	}
	if err := vm.CheckDiskFileSizeLimit(g.DiskFile(g.Spec().Disks[i]), newSize); err != nil {
		return nil, fmt.Errorf("resize disk %s of %s: %w", diskName, g.Name(), err)
	}
	op.Plan(operation.GrowDiskParams{Disk: diskName, Size: newSize})
	if err := op.Store(); err != nil {
		return nil, err
	}
	if m != nil {
		err = g.Primary.GrowDisk(ctx, m, i, newSize)
	} else {
		err = e.growStopped(ctx, g, i, sizes, newSize)
	}
	if err != nil {
		return nil, err
	}
	e.Journal.Record(events.Info, "disk-resized", g.Name(),
		fmt.Sprintf("disk %s of %s was resized to %v from %v", diskName, g.Name(), specs.Size(newSize), specs.Size(oldSize)))
	return warnings, nil
}

// growStopped enlarges a stopped guest's disk locally, in the spec and on the partner. An unreachable
// partner catches up at the next resync or failover. That is safe because the existing data is
// unchanged and the new range is empty.
func (e *Editor) growStopped(ctx context.Context, g *guest.Guest, i int, sizes []records.DiskSize, size int64) error {
	spec := g.Spec()
	g.Ledger().InvalidateModifiedImages()
	if err := vm.GrowStoppedDisk(ctx, e.hardware.Host, g.Layout, spec.Disks[i], g.DiskFile(spec.Disks[i]), size); err != nil {
		return err
	}
	if err := g.Ledger().UpdateImageFingerprint(spec.Disks[i].Name); err != nil {
		return err
	}
	sizes[i].Size = size
	return e.announceGrowth(ctx, g, i, sizes)
}

// announceGrowth gives the spec and the replica the size that a stopped guest's disk has grown to.
func (e *Editor) announceGrowth(ctx context.Context, g *guest.Guest, i int, sizes []records.DiskSize) error {
	spec := g.Spec()
	if err := g.Primary.RecordDiskSize(i, sizes[i].Size); err != nil {
		return err
	}
	if spec.Protection.Level == specs.ProtectNone || !e.Peers.IsReachable(e.Peers.PartnerOf(g.ID)) {
		return nil
	}
	err := e.Peers.SyncWith(ctx, e.Peers.PartnerOf(g.ID))
	if err == nil {
		err = g.Primary.GrowReplica(ctx, sizes)
	}
	if err != nil {
		e.Log.Info("the replica will grow later", "vm", spec.Name, "reason", err)
	}
	return nil
}

// admitGrowth returns an error if this host or the partner lacks the space to enlarge the disk.
func (e *Editor) admitGrowth(ctx context.Context, g *guest.Guest, i int, more int64, force bool) (warnings []string, err error) {
	spec := g.Spec()
	free, err := e.storage.Space.UnreservedBytes(g.DiskFile(spec.Disks[i]).Path)
	if err != nil {
		return nil, err
	}
	if disk.IsHostDevice(g.DiskFile(spec.Disks[i]).Path) { // the device has grown already
		free = math.MaxInt64 / 4
	}
	spaces := []admission.FreeDiskSpace{{Node: e.Node, Free: free}}
	if partner := e.Peers.PartnerOf(g.ID); partner != "" && spec.Protection.Level != specs.ProtectNone && !spec.Disks[i].IsShared() {
		if e.Peers.IsReachable(partner) {
			if err := e.Peers.SyncWith(ctx, partner); err != nil {
				e.Log.Info("cannot exchange the list of guests before a disk is enlarged", "node", partner, "error", err)
			}
		}
		_, received := e.Peers.KnownInfo(partner)
		if received {
			space, _, err := e.storage.ReplicaSpace(partner, cmp.Or(e.storage.ReplicaPool(g, spec.Disks[i].Name), specs.LocalPool))
			if err != nil {
				return nil, err
			}
			spaces = append(spaces, space)
		}
	}
	admitted, err := admission.CheckDiskGrowth(spec.Name, spec.Disks[i].Name, more, spaces, force)
	e.capacity.RecordForced(spec.Name, admitted)
	return admitted.Warnings, err
}

// findDisk returns the index of the named disk in spec.
func findDisk(verb string, spec specs.Spec, name string) (int, error) {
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
	return 0, api.Errorf(api.NotFound, "%s disk %s of %s: the guest has no disk with that name", verb, name, spec.Name).
		WithHint("Its disks are: %s.", strings.Join(names, ", "))
}
