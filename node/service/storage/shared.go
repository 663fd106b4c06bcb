package storage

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
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// checkSharedPoolAddable returns an error if this host could not shut the other out of a new shared pool.
func (s *Service) checkSharedPoolAddable(ctx context.Context, options api.PoolOptions) (warnings []string, _ error) {
	if ceph, err := disk.ParseRBDPool(options.Location); err == nil {
		if ceph.User == "" && s.PoolLocations()[options.Name] != options.Location {
			return nil, s.errNoCephUser("add pool "+options.Name, options.Name, ceph, options.Default)
		}
		if err := errors.Join(disk.QEMUImg{Path: s.hardware.Host.QEMUImg}.CheckRBDDriver(ctx), ceph.CheckMayBlocklist(ctx)); err != nil {
			return nil, api.Errorf(api.Usage, "add pool %s: %v", options.Name, err)
		}
		if ceph.UsesAdminKey() {
			warnings = append(warnings, "each guest's QEMU gets the key of client.admin; prefer rbd:USER@POOL with a Ceph user that has only `profile rbd`")
		}
	} else if options.Shared && !s.Peers.SupportsFencing() && strings.HasPrefix(options.Location, "dir:") {
		return nil, api.Errorf(api.Unsafe, "add pool %s: a shared directory needs a fence device, which only a pair can use", options.Name).
			WithHint("Use Ceph RBD, or add the pool without --shared.")
	} else if options.Shared && !s.hasFenceDevice && strings.HasPrefix(options.Location, "dir:") {
		return nil, api.Errorf(api.Unsafe, "add pool %s: a shared directory needs a fence device, and node %s has none. "+
			"Only a power-off keeps a failed host's late writes from corrupting the disk", options.Name, s.Node).
			WithHint("Configure `fence` in the settings of both hosts. Or add the pool without --shared: " +
				"each host then keeps its own copy of a disk there, which needs no fence and allows protection resume.")
	} else if dir, isDir := strings.CutPrefix(options.Location, "dir:"); options.Shared && isDir {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if nfs, err := disk.IsOnNFS(ctx, dir); err == nil && !nfs {
			warnings = append(warnings, dir+" is not on NFS, the only file system on which a shared directory is known to be safe; "+
				"on others, QEMU can corrupt a 4 KiB block after a read error")
		}
	}
	return warnings, nil
}

// errNoCephUser refuses to give QEMU the key of client.admin unasked.
func (s *Service) errNoCephUser(operation, poolName string, ceph disk.RBDPool, isDefault bool) error {
	command := fmt.Sprintf("vmctl pool add %s rbd:vmctl@%s --shared", poolName, ceph.Name)
	if s.pools.IsShared(poolName) {
		command += " --replace"
	}
	if isDefault {
		command += " --default"
	}

	return api.Errorf(api.Unsafe, "%s: rbd:%s names no Ceph user, so QEMU would get the key of client.admin", operation, ceph.Name).
		WithHint("On each host, run `ceph auth get-or-create client.vmctl mon 'profile rbd' osd 'profile rbd pool=%[1]s' -o /etc/ceph/ceph.client.vmctl.keyring`, "+
			"and `%[2]s`. rbd:admin@%[1]s accepts the risk.", ceph.Name, command)
}

// WithVolume returns a new disk with its volume, if the disk is to be created in a shared pool.
func (s *Service) WithVolume(guestName string, d specs.Disk) specs.Disk {
	if name := s.PoolOfNewDisk(d); s.pools.IsShared(name) {
		d.Pool, d.Volume = name, specs.NewVolumeName(guestName, d.Name)
	} else {
		d.Volume = "" // a copied spec must not lead to another guest's disk
	}
	return d
}

// WithVolumes applies WithVolume to all disks of a new guest.
func (s *Service) WithVolumes(spec specs.Spec) specs.Spec {
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		spec.Disks[i] = s.WithVolume(spec.Name, d)
	}
	return spec
}

// sharedPoolMismatch returns why another node's pool of the given name is not this node's shared pool, or "".
func (s *Service) sharedPoolMismatch(peer, name string) string {
	info, received := s.Peers.KnownInfo(peer)
	here, checked := s.pools.Statuses().Find(name)
	switch there, _ := info.Pools.Find(name); {
	case !received || !checked:
	case !there.Shared:
		return fmt.Sprintf("node %s has no shared pool %s", peer, name)
	case there.ID != here.ID:
		return fmt.Sprintf("pool %s is different storage on nodes %s and %s", name, s.Node, peer)
	}
	return ""
}

// SharedDiskMismatch returns why a guest's partner lacks the storage of one of its shared disks, or "".
func (s *Service) SharedDiskMismatch(spec specs.Spec) string {
	return s.SharedDiskMismatchOn(s.Peers.PartnerOf(spec.UUID), spec)
}

// SharedDiskMismatchOn is like SharedDiskMismatch for the named node.
func (s *Service) SharedDiskMismatchOn(peer string, spec specs.Spec) string {
	for _, d := range spec.SharedDisks() {
		if text := s.sharedPoolMismatch(peer, d.Pool); text != "" {
			return text
		}
	}
	return ""
}

// ReserveSharedDisks rules out a failover of a stopped guest before its shared disks are changed or deleted.
// A node that is cut off may only believe that it still owns them.
func (s *Service) ReserveSharedDisks(ctx context.Context, g *guest.Guest, verb string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if g.OutdatePeerReplica(ctx, s.core) != nil || g.Await(ctx, func(s *state.State) bool { return s.IsOwner() && s.HasLease() }) != nil {
		return api.Errorf(api.Unsafe, "%s %s: neither %s nor the witness confirms that this node owns its shared disks",
			verb, g.Name(), s.DescribePartner(g.ID)).WithHint("See `vmctl ha why %s`.", g.Name())
	}
	return nil
}

// ClaimSharedDisksForRemoval lets this node delete the shared disks of a stopped guest when it is removed.
// With force, disks that cannot be deleted safely are left.
func (s *Service) ClaimSharedDisksForRemoval(ctx context.Context, g *guest.Guest, force bool) error {
	if !g.Spec().HasSharedDisks() {
		return nil
	}
	err := s.ReserveSharedDisks(ctx, g, "remove")
	for _, d := range g.Spec().SharedDisks() {
		if err == nil {
			_, err = s.pools.Dir(ctx, d.Pool)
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

// DescribeStorageFencing says how a failover would shut the owner out of the guest's shared disks, or returns "".
func DescribeStorageFencing(g *guest.Guest, owner string) (text string) {
	for _, d := range g.Spec().SharedDisks() {
		if text = "Ceph would first blocklist the QEMU on " + owner; !disk.IsRBD(g.DiskFile(d).Path) {
			return "the fence device must first power off " + owner
		}
	}
	return text
}
