package service

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// poolOfNewDisk returns the pool in which this host creates a disk.
func (c *GuestCommands) poolOfNewDisk(d vm.Disk) string {
	if d.IsFirmwareOrTPM() || d.Path != "" {
		return vm.LocalPool
	}
	return c.Pools.OrDefault(d.Pool)
}

// placeNewDisks returns the files of those disks of a guest that are to be created outside its own
// directory.
func (c *GuestCommands) placeNewDisks(ctx context.Context, guest vm.Spec, disks ...vm.Disk) (placed []records.RelocatedDisk, err error) {
	for _, d := range disks {
		dir, err := c.Pools.Dir(ctx, c.poolOfNewDisk(d))
		if err != nil {
			return nil, err
		}
		if dir != "" && !d.IsShared() {
			file := pool.NewFile(dir, guest, d.Name, d.Format)
			placed = append(placed, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
		}
	}
	return placed, nil
}

// RoundedSize rounds the size of a disk up to whole extents of the LVM pools that hold it and its replica.
func (c *GuestCommands) RoundedSize(uuid string, size int64, localPool, peerPool string) int64 {
	info, _ := c.RecordSyncer.PeerInfo(c.partnerOf(uuid))
	here, _ := c.Pools.Statuses().Find(localPool)
	there, _ := info.Pools.FindForReplica(peerPool)
	if extent := max(here.Granularity, there.Granularity); extent > 0 {
		return (size + extent - 1) / extent * extent
	}
	return size
}

// withRoundedSize applies RoundedSize to a new disk, whose source image has imageSize bytes.
func (c *GuestCommands) withRoundedSize(uuid string, d vm.Disk, imageSize int64) vm.Disk {
	size, name := cmp.Or(int64(d.Size), imageSize), c.poolOfNewDisk(d)
	if rounded := c.RoundedSize(uuid, size, name, d.PoolForCopy(name)); rounded != size && d.Path == "" {
		d.Size = vm.Size(rounded)
	}
	return d
}

// creationLayout returns the layout in which a new guest's files are created. It lists the shared disks as
// relocated, so that they are deleted if the creation fails.
func creationLayout(g *guest.Guest) vm.Layout {
	layout := g.DiskLayout()
	for _, d := range g.Spec().SharedDisks() {
		layout.Relocated[d.Name] = g.DiskFile(d)
	}
	return layout
}

// dropUnknownPools clears the pools that the hosts do not have from the spec of a restored or cloned
// guest. A backup must be restorable at another site.
func (c *GuestCommands) dropUnknownPools(spec vm.Spec) (_ vm.Spec, warnings []string) {
	info, _ := c.RecordSyncer.PeerInfo(c.partnerOf(spec.UUID))
	spec.Disks = slices.Clone(spec.Disks)
	for i := range spec.Disks {
		d := &spec.Disks[i]
		if d.Pool != "" && !c.Pools.Has(d.Pool) {
			warnings = append(warnings, fmt.Sprintf("node %s has no pool %s, so disk %s is in pool %s", c.Node, d.Pool, d.Name, c.Pools.OrDefault("")))
			d.Pool = ""
		}
		if name := c.poolOfNewDisk(*d); c.Pools.HoldsOnlyRaw(name) && d.Format != vm.FormatRaw || c.Pools.IsShared(name) && spec.Protection.ResumesOnFailover() {
			warnings = append(warnings, fmt.Sprintf("pool %s does not allow the format or the protection of disk %s, so it is in pool %s", name, d.Name, vm.LocalPool))
			d.Pool = vm.LocalPool
		}
		if c.Pools.IsShared(c.poolOfNewDisk(*d)) {
			d.ReplicaPool = ""
		} else if name := d.PoolForCopy(c.poolOfNewDisk(*d)); name != "" && len(info.Pools) > 0 {
			if status, mapped := info.Pools.Find(name); !mapped || status.Shared {
				fallback, _ := info.Pools.FindForReplica("")
				warnings = append(warnings, fmt.Sprintf("node %s has no pool %s, so a replica of disk %s goes to pool %s", c.partnerOf(spec.UUID), name, d.Name, fallback.Name))
				d.ReplicaPool = fallback.Name
			}
		}
	}
	return spec, warnings
}

// peerSpace returns the free space of the peer's pool, and the pool's name. An empty name selects the
// peer's default pool.
func (c *GuestCommands) peerSpace(peer, name string) (space admission.FreeDiskSpace, poolName string, err error) {
	info, _ := c.RecordSyncer.InfoOf(peer)
	status, mapped := info.Pools.FindForReplica(name)
	switch {
	case status.Name == vm.LocalPool || !mapped && (name == "" || name == vm.LocalPool): // an older agent has only its state directory
		return admission.FreeDiskSpace{Node: peer, Free: info.FreeDiskBytes}, vm.LocalPool, nil
	case !mapped:
		return space, name, api.Errorf(api.NotFound, "node %s has no pool %q for its copy of the disk", peer, name).
			WithHint("Add the pool there with `vmctl pool add`, or name one of its pools with replica-pool=.")
	case status.Shared:
		return space, name, api.Errorf(api.Usage, "pool %s is shared on node %s, so it holds no replicas", name, peer)
	case status.Problem != "":
		return space, name, api.Errorf(api.Conflict, "pool %s is unavailable on node %s: %s", status.Name, peer, status.Problem)
	}
	return admission.FreeDiskSpace{Node: poolLabel(status.Name, peer), Free: status.Free}, status.Name, nil
}

// poolLabel names a pool of a node in messages about free space.
func poolLabel(name, node string) string {
	if name == vm.LocalPool {
		return node
	}
	return fmt.Sprintf("pool %s on %s", name, node)
}

// localDemands returns what the new disks of a spec need in each of this host's pools.
func (c *GuestCommands) localDemands(ctx context.Context, spec vm.Spec, images vm.SourceImages) (needs []admission.DiskSpaceDemand, err error) {
	groups := groupDisks(spec, c.poolOfNewDisk)
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		dir, err := c.Pools.Dir(ctx, name)
		if err != nil {
			return nil, err
		}
		for _, d := range groups[name].Disks {
			if c.Pools.HoldsOnlyRaw(name) && d.Format != vm.FormatRaw || d.Preallocate && disk.IsVolume(filepath.Join(dir, d.Name)) {
				return nil, api.Errorf(api.Usage, "disk %s: the disks of pool %s are raw and thin; leave out format and preallocate", d.Name, name)
			}
		}
		dir = cmp.Or(dir, c.StateDir)
		if err := images.CheckFileSizeLimit(groups[name], pool.ExistingFile(name, dir)); err != nil {
			return nil, specError(err)
		}
		free, err := c.Space.UnreservedBytes(dir)
		if err != nil {
			return nil, err
		}
		required, _ := images.RequiredSpace(groups[name])
		needs = append(needs, admission.DiskSpaceDemand{FreeDiskSpace: admission.FreeDiskSpace{Node: poolLabel(name, c.Node), Free: free}, Required: required})
	}
	return needs, nil
}

// replicaDemands returns what the replicas of the new disks of a spec need in each of the peer's pools.
func (c *GuestCommands) replicaDemands(spec vm.Spec, images vm.SourceImages) (needs []admission.DiskSpaceDemand, warnings []string, err error) {
	spaces := map[string]admission.FreeDiskSpace{}
	spec.Disks = spec.LocalDisks()
	groups := groupDisks(spec, func(d vm.Disk) string {
		space, name, failure := c.peerSpace(c.partnerOf(spec.UUID), d.PoolForCopy(c.poolOfNewDisk(d)))
		spaces[name], err = space, cmp.Or(err, failure)
		if text := c.commonStorageWarning(c.partnerOf(spec.UUID), d.Name, c.poolOfNewDisk(d), name); text != "" {
			warnings = append(warnings, text)
		}
		return name
	})
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		_, required := images.RequiredSpace(groups[name])
		needs = append(needs, admission.DiskSpaceDemand{FreeDiskSpace: spaces[name], Required: required})
	}
	return needs, warnings, err
}

// groupDisks splits a spec into one spec for each pool, which has that pool's disks.
func groupDisks(spec vm.Spec, poolOf func(vm.Disk) string) map[string]vm.Spec {
	groups := map[string]vm.Spec{}
	for _, d := range spec.Disks {
		name := poolOf(d)
		groups[name] = vm.Spec{Name: spec.Name, Disks: append(groups[name].Disks, d)}
	}
	return groups
}

// reserveNewDisks reserves the initial space of a new guest's disks until release is called. It returns
// the bytes that it has reserved in the state directory.
func (c *GuestCommands) reserveNewDisks(spec vm.Spec, images vm.SourceImages, layout vm.Layout) (inStateDir int64, release func()) {
	var releases []func()
	for _, d := range spec.Disks {
		required, _ := images.RequiredSpace(vm.Spec{Disks: []vm.Disk{d}})
		file, inPool := layout.Relocated[d.Name]
		if !inPool {
			inStateDir += required.Initial
			continue
		}
		releases = append(releases, c.Space.Reserve(filepath.Dir(file.Path), required.Initial, func() int64 { return writtenBytes(file.Path) }))
	}
	releases = append(releases, c.Space.Reserve(c.StateDir, inStateDir, func() int64 { return dirUsage(layout.StagingStateDir()) }))
	return inStateDir, func() {
		for _, release := range releases {
			release()
		}
	}
}
