package storage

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
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// AdmitDisks returns an error if a new guest's disks do not fit on this host or, for a protected
// guest, on its partner.
func (s *Service) AdmitDisks(ctx context.Context, spec specs.Spec, images vm.SourceImages, force bool) (warnings []string, err error) {
	if err := s.checkReferences(ctx, spec, images); err != nil {
		return nil, err
	}
	if err := s.admitUserDisks(ctx, spec, force); err != nil {
		return nil, err
	}
	needs, err := s.localDemands(ctx, spec, images)
	if err != nil {
		return nil, err
	}
	_, received := s.Peers.KnownInfo(s.Peers.PartnerOf(spec.UUID))
	if s.Peers.Any() && spec.Protection.Level != specs.ProtectNone && received {
		var replicas []admission.DiskSpaceDemand
		if replicas, warnings, err = s.replicaDemands(spec, images); err != nil {
			return nil, err
		}
		needs = append(needs, replicas...)
	}
	admitted, err := admission.CheckNewDisks(spec.Name, needs, force)
	s.capacity.RecordForced(spec.Name, admitted)
	return append(warnings, admitted.Warnings...), err
}

// PoolOfNewDisk returns the pool in which this host creates a disk.
func (s *Service) PoolOfNewDisk(d specs.Disk) string {
	if d.IsFirmwareOrTPM() || d.Path != "" {
		return specs.LocalPool
	}
	return s.pools.OrDefault(d.Pool)
}

// PlaceNewDisks returns the files of those disks of a guest that are to be created outside its own
// directory.
func (s *Service) PlaceNewDisks(ctx context.Context, guest specs.Spec, disks ...specs.Disk) (placed []records.RelocatedDisk, err error) {
	for _, d := range disks {
		dir, err := s.pools.Dir(ctx, s.PoolOfNewDisk(d))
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
func (s *Service) RoundedSize(uuid string, size int64, localPool, replicaPool string) int64 {
	info := s.Peers.Info(s.Peers.PartnerOf(uuid))
	here, _ := s.pools.Statuses().Find(localPool)
	there, _ := info.Pools.FindForReplica(replicaPool)
	if extent := max(here.Granularity, there.Granularity); extent > 0 {
		return (size + extent - 1) / extent * extent
	}
	return size
}

// WithRoundedSize applies RoundedSize to a new disk, whose source image has imageSize bytes.
func (s *Service) WithRoundedSize(uuid string, d specs.Disk, imageSize int64) specs.Disk {
	size, name := cmp.Or(int64(d.Size), imageSize), s.PoolOfNewDisk(d)
	if rounded := s.RoundedSize(uuid, size, name, d.PoolForCopy(name)); rounded != size && d.Path == "" {
		d.Size = specs.Size(rounded)
	}
	return d
}

// CreationLayout returns the layout in which a new guest's files are created. It lists the shared disks as
// relocated, so that they are deleted if the creation fails.
func CreationLayout(g *guest.Guest) vm.Layout {
	layout := g.DiskLayout()
	for _, d := range g.Spec().SharedDisks() {
		layout.Relocated[d.Name] = g.DiskFile(d)
	}
	return layout
}

// DropUnknownPools clears the pools that the hosts do not have from the spec of a restored or cloned
// guest. A backup must be restorable at another site. protection is the one that the guest has in the end.
func (s *Service) DropUnknownPools(spec specs.Spec, protection specs.Protection) (_ specs.Spec, warnings []string) {
	info := s.Peers.Info(s.Peers.PartnerOf(spec.UUID))
	spec.Disks = slices.Clone(spec.Disks)
	for i := range spec.Disks {
		d := &spec.Disks[i]
		if d.Pool != "" && !s.pools.Has(d.Pool) {
			warnings = append(warnings, fmt.Sprintf("node %s has no pool %s, so disk %s is in pool %s", s.Node, d.Pool, d.Name, s.pools.OrDefault("")))
			d.Pool = ""
		}
		name := s.PoolOfNewDisk(*d)
		if s.pools.IsShared(name) && protection.ResumesOnFailover() {
			warnings = append(warnings, fmt.Sprintf("pool %s does not allow the protection of disk %s, so it is in pool %s", name, d.Name, specs.LocalPool))
			d.Pool = specs.LocalPool
		}
		if s.pools.IsShared(s.PoolOfNewDisk(*d)) {
			d.ReplicaPool = ""
		} else if name := d.PoolForCopy(s.PoolOfNewDisk(*d)); name != "" && len(info.Pools) > 0 {
			if status, mapped := info.Pools.Find(name); !mapped || status.Shared {
				fallback, _ := info.Pools.FindForReplica("")
				warnings = append(warnings, fmt.Sprintf("node %s has no pool %s, so a replica of disk %s goes to pool %s",
					s.Peers.PartnerOf(spec.UUID), name, d.Name, fallback.Name))
				d.ReplicaPool = fallback.Name
			}
		}
	}
	return spec, warnings
}

// WithInterimPool puts the qcow2 overlays of an instant restore into the state directory if their pools hold only raw disks. due
// names those pools by disk.
func (s *Service) WithInterimPool(spec specs.Spec) (_ specs.Spec, due map[string]string, warnings []string) {
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		name := s.PoolOfNewDisk(d)
		if d.Format == specs.FormatRaw || !s.pools.HoldsOnlyRaw(name) {
			continue
		}

		spec.Disks[i].Pool = specs.LocalPool
		if spec.IsRecoveryTestGuest() { // it is about to be removed
			continue
		}

		if due == nil {
			due = map[string]string{}
		}
		due[d.Name] = name

		when := "afterwards"
		if s.pools.IsShared(name) {
			when = "when the guest is next stopped"
		}
		warnings = append(warnings, fmt.Sprintf("disk %s streams into pool %s, and moves to pool %s %s", d.Name, specs.LocalPool, name, when))
	}
	return spec, due, warnings
}

// WithFinalPools undoes WithInterimPool in the spec of disks that have been placed, so that their replicas go to the right pools.
// A shared pool enters the spec only with the move.
func (s *Service) WithFinalPools(spec specs.Spec, wanted []specs.Disk, due map[string]string) specs.Spec {
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range wanted {
		if due[d.Name] != "" && !s.pools.IsShared(due[d.Name]) {
			spec.Disks[i].Pool = d.Pool
		}
	}
	return spec
}

// ReplicaSpace returns the free space of a node's pool for a replica, and the pool's name. An empty name selects the
// node's default pool.
func (s *Service) ReplicaSpace(node, name string) (space admission.FreeDiskSpace, poolName string, err error) {
	info, _ := s.Peers.InfoOf(node)
	status, mapped := info.Pools.FindForReplica(name)
	switch {
	case status.Name == specs.LocalPool && status.Problem == "",
		!mapped && (name == "" || name == specs.LocalPool): // a node that has not reported its pools has its state directory
		return admission.FreeDiskSpace{Node: node, Free: info.FreeDiskBytes}, specs.LocalPool, nil
	case !mapped:
		return space, name, api.Errorf(api.NotFound, "node %s has no pool %q for its copy of the disk", node, name).
			WithHint("Add the pool there with `vmctl pool add`, or name one of its pools with replica-pool=.")
	case status.Shared:
		return space, name, api.Errorf(api.Usage, "pool %s is shared on node %s, so it holds no replicas", name, node)
	case status.Problem != "":
		return space, name, api.Errorf(api.Conflict, "pool %s is unavailable on node %s: %s", status.Name, node, status.Problem)
	}
	return admission.FreeDiskSpace{Node: PoolLabel(status.Name, node), Free: max(status.Free-status.Owed, 0), Owed: status.Owed}, status.Name, nil
}

// PoolLabel names a pool of a node in messages about free space.
func PoolLabel(name, node string) string {
	if name == specs.LocalPool {
		return node
	}
	return fmt.Sprintf("pool %s on %s", name, node)
}

// localDemands returns what the new disks of a spec need in each of this host's pools.
func (s *Service) localDemands(ctx context.Context, spec specs.Spec, images vm.SourceImages) (needs []admission.DiskSpaceDemand, err error) {
	_, err = s.pools.Dir(ctx, specs.LocalPool) // every guest has its directory there
	if err != nil {
		return nil, err
	}

	groups := groupDisks(spec, s.PoolOfNewDisk)
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		dir, err := s.pools.Dir(ctx, name)
		if err != nil {
			return nil, err
		}
		for _, d := range groups[name].Disks {
			if s.pools.HoldsOnlyRaw(name) && d.Format != specs.FormatRaw || d.Preallocate && disk.IsVolume(filepath.Join(dir, d.Name)) {
				return nil, api.Errorf(api.Usage, "disk %s: the disks of pool %s are raw and thin; leave out format and preallocate", d.Name, name)
			}
		}
		if err := images.CheckFileSizeLimit(groups[name], pool.ExistingFile(name, cmp.Or(dir, s.StateDir))); err != nil {
			return nil, service.SpecError(err)
		}
		dir = cmp.Or(dir, pool.LocalDir(s.StateDir))
		free, err := s.Space.UnreservedBytes(dir)
		if err != nil {
			return nil, err
		}
		required, _ := images.RequiredSpace(groups[name])
		space := admission.FreeDiskSpace{Node: PoolLabel(name, s.Node), Free: free, Owed: s.Guests.OwedBytes(dir)}
		needs = append(needs, admission.DiskSpaceDemand{FreeDiskSpace: space, Required: required})
	}
	return needs, nil
}

// replicaDemands returns what the replicas of the new disks of a spec need in each of the partner's pools.
func (s *Service) replicaDemands(spec specs.Spec, images vm.SourceImages) (needs []admission.DiskSpaceDemand, warnings []string, err error) {
	spaces := map[string]admission.FreeDiskSpace{}
	spec.Disks = spec.LocalDisks()
	groups := groupDisks(spec, func(d specs.Disk) string {
		space, name, failure := s.ReplicaSpace(s.Peers.PartnerOf(spec.UUID), d.PoolForCopy(s.PoolOfNewDisk(d)))
		spaces[name], err = space, cmp.Or(err, failure)
		if text := s.commonStorageWarning(s.Peers.PartnerOf(spec.UUID), d.Name, s.PoolOfNewDisk(d), name); text != "" {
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
func groupDisks(spec specs.Spec, poolOf func(specs.Disk) string) map[string]specs.Spec {
	groups := map[string]specs.Spec{}
	for _, d := range spec.Disks {
		name := poolOf(d)
		groups[name] = specs.Spec{Name: spec.Name, Disks: append(groups[name].Disks, d)}
	}
	return groups
}

// ReserveNewDisks reserves the initial space of a new guest's disks until release is called. It returns
// the bytes that it has reserved in the state directory.
func (s *Service) ReserveNewDisks(spec specs.Spec, images vm.SourceImages, layout vm.Layout) (inStateDir int64, release func()) {
	var releases []func()
	for _, d := range spec.Disks {
		required, _ := images.RequiredSpace(specs.Spec{Disks: []specs.Disk{d}})
		file, inPool := layout.Relocated[d.Name]
		if !inPool {
			inStateDir += required.Initial
			continue
		}
		releases = append(releases, s.Space.Reserve(filepath.Dir(file.Path), required.Initial, func() int64 { return WrittenBytes(file.Path) }))
	}
	releases = append(releases, s.Space.Reserve(pool.LocalDir(s.StateDir), inStateDir, func() int64 { return dirUsage(layout.StagingStateDir()) }))
	return inStateDir, func() {
		for _, release := range releases {
			release()
		}
	}
}
