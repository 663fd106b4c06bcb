package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// checkSharedPoolAddable returns an error if this host could not shut the other out of a new shared pool.
func (c *GuestCommands) checkSharedPoolAddable(ctx context.Context, options api.PoolOptions) (warnings []string, _ error) {
	if ceph, err := disk.ParseRBDPool(options.Location); err == nil {
		if err := errors.Join(disk.QEMUImg{Path: c.Host.QEMUImg}.CheckRBDDriver(ctx), ceph.CheckMayBlocklist(ctx)); err != nil {
			return nil, api.Errorf(api.Usage, "add pool %s: %v", options.Name, err)
		}
		if ceph.UsesAdminKey() {
			warnings = append(warnings, "each guest's QEMU gets the key of client.admin; prefer rbd:USER@POOL with a Ceph user that has only `profile rbd`")
		}
	} else if options.Shared && c.Members.IsGrown() && strings.HasPrefix(options.Location, "dir:") {
		return nil, api.Errorf(api.Unsafe, "add pool %s: a shared directory needs a fence device, which only a pair can use", options.Name).
			WithHint("Use Ceph RBD, or add the pool without --shared.")
	} else if options.Shared && !c.HasFenceDevice && strings.HasPrefix(options.Location, "dir:") {
		return nil, api.Errorf(api.Unsafe, "add pool %s: a shared directory needs a fence device, and node %s has none. Only a power-off keeps a failed host's late writes from corrupting the disk", options.Name, c.Node).
			WithHint("Configure `fence` in the settings of both hosts. Or add the pool without --shared: each host then keeps its own copy of a disk there, which needs no fence and allows protection resume.")
	} else if dir, isDir := strings.CutPrefix(options.Location, "dir:"); options.Shared && isDir {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if nfs, err := disk.IsOnNFS(ctx, dir); err == nil && !nfs {
			warnings = append(warnings, dir+" is not on NFS, the only file system on which a shared directory is known to be safe; on others, QEMU can corrupt a 4 KiB block after a read error")
		}
	}
	return warnings, nil
}

// withVolume returns a new disk with its volume, if the disk is to be created in a shared pool.
func (c *GuestCommands) withVolume(guestName string, d vm.Disk) vm.Disk {
	if name := c.poolOfNewDisk(d); c.Pools.IsShared(name) {
		d.Pool, d.Volume = name, vm.NewVolumeName(guestName, d.Name)
	} else {
		d.Volume = "" // a copied spec must not lead to another guest's disk
	}
	return d
}

// withVolumes applies withVolume to all disks of a new guest.
func (c *GuestCommands) withVolumes(spec vm.Spec) vm.Spec {
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		spec.Disks[i] = c.withVolume(spec.Name, d)
	}
	return spec
}

// sharedPoolMismatch returns why the peer's pool of the given name is not this node's shared pool, or "".
func (c *GuestCommands) sharedPoolMismatch(peer, name string) string {
	info, received := c.RecordSyncer.PeerInfo(peer)
	here, checked := c.Pools.Statuses().Find(name)
	switch there, _ := info.Pools.Find(name); {
	case received == 0 || !checked:
	case !there.Shared:
		return fmt.Sprintf("node %s has no shared pool %s", peer, name)
	case there.ID != here.ID:
		return fmt.Sprintf("pool %s is different storage on nodes %s and %s", name, c.Node, peer)
	}
	return ""
}

// sharedDiskMismatch returns the first sharedPoolMismatch of a guest's disks, or "".
func (c *GuestCommands) sharedDiskMismatch(spec vm.Spec) string {
	return c.sharedDiskMismatchOn(c.partnerOf(spec.UUID), spec)
}

func (c *GuestCommands) sharedDiskMismatchOn(peer string, spec vm.Spec) string {
	for _, d := range spec.SharedDisks() {
		if text := c.sharedPoolMismatch(peer, d.Pool); text != "" {
			return text
		}
	}
	return ""
}

// reserveSharedDisks rules out a failover of a stopped guest before its shared disks are changed or deleted.
// A node that is cut off may only believe that it still owns them.
func (c *GuestCommands) reserveSharedDisks(ctx context.Context, g *guest.Guest, verb string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if g.OutdatePeerReplica(ctx, c.Core) != nil || g.Await(ctx, func(s *state.State) bool { return s.IsOwner() && s.HasLease() }) != nil {
		return api.Errorf(api.Unsafe, "%s %s: neither the peer nor the witness confirms that this node owns its shared disks", verb, g.Name()).WithHint("See `vmctl ha why %s`.", g.Name())
	}
	return nil
}

// claimSharedDisksForRemoval lets this node delete the shared disks of a stopped guest when it is removed.
// With force, disks that cannot be deleted safely are left.
func (c *GuestCommands) claimSharedDisksForRemoval(ctx context.Context, g *guest.Guest, force bool) error {
	if !g.Spec().HasSharedDisks() {
		return nil
	}
	err := c.reserveSharedDisks(ctx, g, "remove")
	for _, d := range g.Spec().SharedDisks() {
		if err == nil {
			_, err = c.Pools.Dir(ctx, d.Pool)
		}
		if err == nil {
			err = disk.CheckNoCephSnapshots(g.DiskFile(d).Path)
		}
	}
	if err != nil && !force {
		return api.AsError(err).WithHint("With --force, the guest is removed and its shared disks stay.")
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.DeletesShared = err == nil })
}

// planSharedMove checks a move of a disk into or out of a shared pool, and returns the disk's new spec.
func (c *GuestCommands) planSharedMove(ctx context.Context, g *guest.Guest, i int, pool, format string) (*vm.Disk, error) {
	spec := g.Spec()
	d := spec.Disks[i]
	what := fmt.Sprintf("move disk %s of", d.Name)
	switch {
	case d.IsFirmwareOrTPM():
		return nil, api.Errorf(api.Usage, "%s %s: the state of its %s cannot be in a shared pool", what, spec.Name, d.Bus)
	case g.IsRunning():
		return nil, api.Errorf(api.Conflict, "%s %s: a disk moves into or out of a shared pool only while its guest is stopped", what, spec.Name).WithHint("First stop it with `vmctl vm stop %s`.", spec.Name)
	}
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return nil, err
	}
	d.Path, d.Pool, d.ReplicaPool, d.Volume, d.Format, d.Size = "", "", "", "", format, vm.Size(sizes[i].Size)
	if c.Pools.IsShared(pool) {
		d.Pool, d.Volume = pool, vm.NewVolumeName(spec.Name, d.Name)
	} else if peer, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID)); pool != vm.LocalPool {
		if there, found := peer.Pools.Find(pool); found && !there.Shared { // the new replica goes there too
			d.Pool = pool
		}
	}
	spec.Disks = slices.Clone(spec.Disks)
	spec.Disks[i] = d
	if err := spec.ValidateChange(g.Spec(), c.Host); err != nil {
		return nil, specError(err)
	}
	if err := c.checkClusterConstraints(what, spec, &spec); err != nil {
		return nil, err
	}
	return &d, c.reserveSharedDisks(ctx, g, what)
}

// describeStorageFencing says how a failover would shut the owner out of the guest's shared disks, or returns "".
func describeStorageFencing(g *guest.Guest, owner string) (text string) {
	for _, d := range g.Spec().SharedDisks() {
		if text = "Ceph would first blocklist the QEMU on " + owner; !disk.IsRBD(g.DiskFile(d).Path) {
			return "the fence device must first power off " + owner
		}
	}
	return text
}
