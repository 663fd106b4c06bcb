package storage

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/hardware"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Service manages the pools, and decides in which of them disks and replicas lie. It implements api.PoolManager.
type Service struct {
	service.Base
	pools          *pool.Manager
	core           *lease.Driver
	hardware       *hardware.Service
	capacity       *capacity.Service
	hasFenceDevice bool

	Space *SpaceTracker

	moveMu task.Mutex // allows one move of a pool at a time

	volumeUse sync.Map // bytes by path
}

// New returns a Service.
func New(base service.Base, pools *pool.Manager, core *lease.Driver, hardware *hardware.Service, capacity *capacity.Service,
	hasFenceDevice bool,
) *Service {
	return &Service{
		Base: base, pools: pools, core: core, hardware: hardware, capacity: capacity, hasFenceDevice: hasFenceDevice,
		Space: &SpaceTracker{base: base, reservations: map[*spaceReservation]bool{}},
	}
}

// ListPools lists the pools of all nodes.
func (s *Service) ListPools(ctx context.Context) ([]api.Pool, error) {
	list := viewPools(s.Node, s.pools.Refresh(ctx))
	synced := s.Peers.SyncAll(ctx)
	for _, peer := range s.Peers.Names() {
		info := s.Peers.Info(peer)
		for _, p := range viewPools(peer, info.Pools) {
			if !slices.Contains(synced, peer) {
				p.Problem = "the node does not answer"
			}
			list = append(list, p)
		}
	}
	slices.SortFunc(list, func(a, b api.Pool) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Node, b.Node)) })
	return list, nil
}

// viewPools describes a node's pools for the API.
func viewPools(node string, statuses pool.Statuses) []api.Pool {
	list := []api.Pool{}
	for _, s := range statuses {
		list = append(list, api.Pool{
			Name: s.Name, Node: node, Location: s.Location, Shared: s.Shared, Default: s.Default,
			FreeBytes: s.Free, TotalBytes: s.Total, Problem: s.Problem,
		})
	}
	return list
}

// AddPool maps a pool on this node, or follows one to its new path.
func (s *Service) AddPool(ctx context.Context, options api.PoolOptions) (api.Pool, error) {
	if options.IfAbsent {
		err := s.pools.CheckAbsent(options.Name)
		if err != nil {
			return api.Pool{}, err
		}
	}

	if options.Name == specs.LocalPool && s.pools.IsDetached(options.Name) && !options.DryRun {
		return s.attachLocal(ctx, options)
	}

	warnings, err := s.checkSharedPoolAddable(ctx, options)
	if err != nil {
		return api.Pool{}, err
	}
	if err := s.checkPoolStorage(ctx, options); err != nil {
		return api.Pool{}, err
	}
	if options.DryRun {
		location, shared, err := s.pools.Check(ctx, options.Name, options.Location, pool.Options{Shared: options.Shared, Replace: options.Replace})
		return api.Pool{Name: options.Name, Node: s.Node, Location: location, Shared: shared, Default: options.Default}, err
	}
	settings := pool.Options{Default: options.Default, Shared: options.Shared, Replace: options.Replace, Force: options.Force, IfAbsent: options.IfAbsent}
	wasDetached := s.pools.IsDetached(options.Name)
	isMoved, leftBehind, err := s.movePool(ctx, options)
	if err != nil {
		return api.Pool{}, err
	}
	if warnings = append(warnings, leftBehind...); isMoved { // a move changes nothing but the path
		settings = pool.Options{Default: options.Default || s.pools.OrDefault("") == options.Name, Shared: s.pools.IsShared(options.Name)}
	}
	if err := s.pools.Add(ctx, options.Name, options.Location, settings); err != nil {
		return api.Pool{}, err
	}
	status, _ := s.pools.Refresh(context.WithoutCancel(ctx)).Find(options.Name)
	if wasDetached || options.Replace {
		for _, g := range s.guestsIn(options.Name) {
			g.Secondary.FollowAttach(context.WithoutCancel(ctx))
		}
	}
	s.Journal.Record(events.Info, "pool-added", "", fmt.Sprintf("pool %s is %s on this node", status.Name, status.Location))
	view := viewPools(s.Node, pool.Statuses{status})[0]
	if view.Warnings = warnings; status.Problem != "" {
		view.Warnings = append(view.Warnings, "the pool is unavailable: "+status.Problem+". If its storage is new, add it with --replace")
	}
	if status.InMemory {
		view.Warnings = append(view.Warnings, "the pool is in the host's memory: its disks are lost when the host restarts")
	}
	for _, peer := range s.Peers.SyncAll(ctx) {
		info := s.Peers.Info(peer)
		if other, mapped := info.Pools.Find(status.Name); status.Shared {
			if mismatch := s.sharedPoolMismatch(peer, status.Name); mismatch != "" {
				view.Warnings = append(view.Warnings, mismatch+": until all nodes map the same storage, its guests cannot migrate or fail over")
			}
		} else if !mapped {
			view.Warnings = append(view.Warnings,
				fmt.Sprintf("node %s has no pool %s yet: add it there too, or give protected disks a replica-pool", peer, status.Name))
		} else if common := pool.CommonStorage(status, other); common != "" {
			view.Warnings = append(view.Warnings, fmt.Sprintf(
				"nodes %s and %s have this pool on %s: give protected disks another replica-pool, or one failure takes both copies", s.Node, peer, common))
		}
	}
	return view, nil
}

// RemovePool removes this node's mapping of a pool in which no guest has a disk or replica.
func (s *Service) RemovePool(ctx context.Context, name string) error {
	defer s.capacity.LockAdmission()()
	var users []string
	for _, g := range s.Guests.List() {
		if slices.ContainsFunc(externalFiles(g), func(path string) bool { return s.pools.Of(path) == name }) {
			users = append(users, g.Name())
		}
	}
	if slices.ContainsFunc(s.capacity.Provisioning.DiskPaths(), func(path string) bool { return s.pools.Of(path) == name }) {
		users = append(users, "a guest that is being created")
	}
	if len(users) > 0 && name != specs.LocalPool {
		return api.Errorf(api.Conflict, "remove pool %s: it holds disks or replicas of %s", name, strings.Join(users, ", ")).
			WithCause(model.CausePoolInUse).
			WithHint("Move them to another pool with `vmctl vm disk move`.")
	}
	if err := s.pools.Remove(ctx, name); err != nil {
		return err
	}
	s.pools.Refresh(context.WithoutCancel(ctx))
	s.Peers.TriggerSync()
	s.Journal.Record(events.Info, "pool-removed", "", "pool "+name+" was removed from this node")
	return nil
}

// externalFiles returns the guest's files on this node that are not at their default paths, including
// those of a disk move in progress.
func externalFiles(g *guest.Guest) []string {
	local := g.State().LocalState()
	paths := slices.Clone(local.Unused)
	if g.IsOwner() || g.Spec().Protection.Level != specs.ProtectNone && !g.State().IsUnseated() {
		paths = append(paths, vm.DiskPaths(specs.Spec{Disks: g.Spec().SharedDisks()}, g.DiskLayout(), false)...)
	}
	for _, d := range local.Relocated {
		paths = append(paths, d.Path)
	}
	return paths
}

// replicaPools returns, by guest UUID and disk name, the pool of each replica on this node that is not
// at its default path. The pool is "" for a directory outside all pools.
func (s *Service) replicaPools() map[string]map[string]string {
	pools := map[string]map[string]string{}
	for _, g := range s.Guests.ListInvolved() {
		if now := g.State(); !now.IsOwner() && now.LocalState().HasDisks() {
			pools[g.ID] = map[string]string{}
			for name, file := range now.LocalState().DiskFiles() {
				pools[g.ID][name] = s.pools.Of(file.Path)
			}
		}
	}
	return pools
}

// ReplicaPool returns the partner's pool that holds the replica of a disk, or "" if there is no replica or
// it is in no pool.
func (s *Service) ReplicaPool(g *guest.Guest, diskName string) string {
	info := s.Peers.Info(s.Peers.PartnerOf(g.ID))
	disks, hasReplica := info.ReplicaPools[g.ID]
	if name, listed := disks[diskName]; listed || !hasReplica {
		return name
	}
	return specs.LocalPool
}

// commonStorageWarning returns a warning if one failure would take both a local pool and a pool of the
// partner, which hold the copies of a disk. Otherwise it returns "".
func (s *Service) commonStorageWarning(peer, diskName, localPool, replicaPool string) string {
	info := s.Peers.Info(peer)
	here, _ := s.pools.Statuses().Find(localPool)
	there, _ := info.Pools.Find(replicaPool)
	if common := pool.CommonStorage(here, there); common != "" {
		return fmt.Sprintf("both copies of disk %s are on %s, so one failure takes both; put one of them into another pool", diskName, common)
	}
	return ""
}

// ViewDisks describes the disks of a guest that this node owns.
func (s *Service) ViewDisks(g *guest.Guest) []api.DiskFile {
	files := diskFiles(g)
	for i := range files {
		f := &files[i]
		if f.Pool = s.pools.Of(f.Path); g.Spec().Protection.Level != specs.ProtectNone && !f.Shared {
			f.ReplicaPool = s.ReplicaPool(g, f.Name)
		}
		if f.Pool != "" && f.ReplicaPool != "" {
			f.Warning = s.commonStorageWarning(s.Peers.PartnerOf(g.ID), f.Name, f.Pool, f.ReplicaPool)
		}
	}
	return files
}

// DiskWarnings returns the warning about the storage of one disk, if there is one.
func (s *Service) DiskWarnings(g *guest.Guest, diskName string) (warnings []string) {
	for _, f := range s.ViewDisks(g) {
		if f.Name == diskName && f.Warning != "" {
			warnings = append(warnings, f.Warning)
		}
	}
	return warnings
}

// Advertise adds this host's pools and free space to the node's info.
func (s *Service) Advertise(info *cluster.NodeInfo) {
	info.Pools, info.ReplicaPools = s.withOwedBytes(s.pools.Statuses()), s.replicaPools()
	info.IsStateEncrypted = s.pools.IsStateEncrypted()
	if space, err := s.Space.advertisedSpace(); err == nil {
		info.FreeDiskBytes, info.OvercommittedBytes = space.unreserved, space.overcommitted
	}
}

// withOwedBytes lets the other nodes allow for shared blocks when they admit a replica.
func (s *Service) withOwedBytes(statuses pool.Statuses) pool.Statuses {
	statuses = slices.Clone(statuses)
	for i, status := range statuses {
		dir, isDir := strings.CutPrefix(status.Location, "dir:")
		if isDir && status.Problem == "" {
			statuses[i].Owed = s.Guests.OwedBytes(dir)
		}
	}
	return statuses
}

// LocalPools describes this node's pools, as of their last check.
func (s *Service) LocalPools() []api.Pool { return viewPools(s.Node, s.pools.Statuses()) }

// UsedPaths returns the agent's own directories, and the others that it needs to move or stop its guests.
func (s *Service) UsedPaths(own ...string) []string {
	paths := slices.Clone(own)
	for _, location := range s.PoolLocations() {
		if dir, ok := strings.CutPrefix(location, "dir:"); ok {
			paths = append(paths, dir)
		}
	}
	for _, g := range s.Guests.List() {
		for _, d := range g.Spec().LocalDisks() {
			if path := g.DiskFile(d).Path; g.IsRunning() && s.pools.Of(path) == "" {
				paths = append(paths, path)
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(paths)))
}

// DisksOutsidePools returns this node's disks, replicas and outdated path= files that are in no pool.
func (s *Service) DisksOutsidePools() (paths []string) {
	for _, g := range s.Guests.List() {
		local := g.State().LocalState()
		for _, d := range local.Relocated {
			paths = append(paths, d.Path)
		}
		for _, f := range local.UserFiles {
			paths = append(paths, f.Path)
		}
		for _, d := range g.Spec().LocalDisks() {
			if g.IsOwner() {
				paths = append(paths, g.DiskFile(d).Path)
			}
		}
	}
	slices.Sort(paths)
	return slices.DeleteFunc(slices.Compact(paths), func(path string) bool { return s.pools.Of(path) != "" })
}

// PoolLocations maps the name of each pool to its location.
func (s *Service) PoolLocations() map[string]string {
	locations := map[string]string{}
	for _, status := range s.pools.Statuses() {
		locations[status.Name] = status.Location
	}
	return locations
}

// PoolOf returns the pool that holds a file, or "".
func (s *Service) PoolOf(path string) string { return s.pools.Of(path) }
