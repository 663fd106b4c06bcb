package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/vm"
)

// PoolService manages storage pools. It implements api.PoolManager.
type PoolService struct{ Commands *GuestCommands }

// ListPools lists the pools of both nodes.
func (s PoolService) ListPools(ctx context.Context) ([]api.Pool, error) {
	c := s.Commands
	list := ViewPools(c.Node, c.Pools.Refresh(ctx))
	synced := c.SyncWithPeers(ctx)
	for _, peer := range c.Members.Peers() {
		info, _ := c.RecordSyncer.PeerInfo(peer)
		for _, p := range ViewPools(peer, info.Pools) {
			if !slices.Contains(synced, peer) {
				p.Problem = "the node does not answer"
			}
			list = append(list, p)
		}
	}
	slices.SortFunc(list, func(a, b api.Pool) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Node, b.Node)) })
	return list, nil
}

// ViewPools describes a node's pools for the API.
func ViewPools(node string, statuses pool.Statuses) []api.Pool {
	list := []api.Pool{}
	for _, s := range statuses {
		list = append(list, api.Pool{Name: s.Name, Node: node, Location: s.Location, Shared: s.Shared, Default: s.Default, FreeBytes: s.Free, TotalBytes: s.Total, Problem: s.Problem})
	}
	return list
}

// AddPool maps a pool on this node.
func (s PoolService) AddPool(ctx context.Context, options api.PoolOptions) (api.Pool, error) {
	c := s.Commands
	warnings, err := c.checkSharedPoolAddable(ctx, options)
	if err != nil {
		return api.Pool{}, err
	}
	if options.DryRun {
		location, shared, err := c.Pools.Check(ctx, options.Name, options.Location, pool.Options{Shared: options.Shared, Replace: options.Replace})
		return api.Pool{Name: options.Name, Node: c.Node, Location: location, Shared: shared, Default: options.Default}, err
	}
	if err := c.Pools.Add(ctx, options.Name, options.Location, pool.Options{Default: options.Default, Shared: options.Shared, Replace: options.Replace}); err != nil {
		return api.Pool{}, err
	}
	status, _ := c.Pools.Refresh(context.WithoutCancel(ctx)).Find(options.Name)
	c.Journal.Record(events.Info, "pool-added", "", fmt.Sprintf("pool %s is %s on this node", status.Name, status.Location))
	view := ViewPools(c.Node, pool.Statuses{status})[0]
	if view.Warnings = warnings; status.Problem != "" {
		view.Warnings = append(view.Warnings, "the pool is unavailable: "+status.Problem+". If its storage is new, add it with --replace")
	}
	if status.InMemory {
		view.Warnings = append(view.Warnings, "the pool is in the host's memory: its disks are lost when the host restarts")
	}
	for _, peer := range c.SyncWithPeers(ctx) {
		info, _ := c.RecordSyncer.PeerInfo(peer)
		if other, mapped := info.Pools.Find(status.Name); status.Shared {
			if mismatch := c.sharedPoolMismatch(peer, status.Name); mismatch != "" {
				view.Warnings = append(view.Warnings, mismatch+": until both nodes map the same storage, its guests cannot migrate or fail over")
			}
		} else if !mapped {
			view.Warnings = append(view.Warnings, fmt.Sprintf("node %s has no pool %s yet: add it there too, or give protected disks a replica-pool", peer, status.Name))
		} else if common := pool.CommonStorage(status, other); common != "" {
			view.Warnings = append(view.Warnings, fmt.Sprintf("both nodes have this pool on %s: give protected disks another replica-pool, or one failure takes both copies", common))
		}
	}
	return view, nil
}

// RemovePool removes this node's mapping of a pool in which no guest has a disk or replica.
func (s PoolService) RemovePool(ctx context.Context, name string) error {
	c := s.Commands
	defer c.LockAdmission()()
	var users []string
	for _, g := range c.Guests.List() {
		if slices.ContainsFunc(externalFiles(g), func(path string) bool { return c.Pools.Of(path) == name }) {
			users = append(users, g.Name())
		}
	}
	if slices.ContainsFunc(c.Provisioning.DiskPaths(), func(path string) bool { return c.Pools.Of(path) == name }) {
		users = append(users, "a guest that is being created")
	}
	if len(users) > 0 && name != vm.LocalPool {
		return api.Errorf(api.Conflict, "remove pool %s: it holds disks or replicas of %s", name, strings.Join(users, ", ")).
			WithHint("Move them to another pool with `vmctl vm disk move`.")
	}
	if err := c.Pools.Remove(ctx, name); err != nil {
		return err
	}
	c.Pools.Refresh(context.WithoutCancel(ctx))
	c.RecordSyncer.TriggerSync()
	c.Journal.Record(events.Info, "pool-removed", "", "pool "+name+" was removed from this node")
	return nil
}

// externalFiles returns the guest's files on this node that are not at their default paths, including
// those of a disk move in progress.
func externalFiles(g *guest.Guest) []string {
	local := g.State().LocalState()
	paths := slices.Clone(local.Unused)
	if g.IsOwner() || g.Spec().Protection.Level != vm.ProtectNone && !g.State().IsUnseated() {
		paths = append(paths, vm.DiskPaths(vm.Spec{Disks: g.Spec().SharedDisks()}, g.DiskLayout(), false)...)
	}
	for _, d := range local.Relocated {
		paths = append(paths, d.Path)
	}
	return paths
}

// ReplicaPools returns, by guest UUID and disk name, the pool of each replica on this node that is not
// at its default path. The pool is "" for a directory outside all pools.
func (c *GuestCommands) ReplicaPools() map[string]map[string]string {
	pools := map[string]map[string]string{}
	for _, g := range c.Guests.ListInvolved() {
		if now := g.State(); !now.IsOwner() && now.LocalState().HasDisks() {
			pools[g.ID] = map[string]string{}
			for name, file := range now.LocalState().DiskFiles() {
				pools[g.ID][name] = c.Pools.Of(file.Path)
			}
		}
	}
	return pools
}

// replicaPool returns the peer's pool that holds the replica of a disk, or "" if there is no replica or
// it is in no pool.
func (c *GuestCommands) replicaPool(g *guest.Guest, diskName string) string {
	info, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID))
	disks, hasReplica := info.ReplicaPools[g.ID]
	if name, listed := disks[diskName]; listed || !hasReplica {
		return name
	}
	return vm.LocalPool
}

// commonStorageWarning returns a warning if one failure would take both a local pool and a pool of the
// peer, which hold the copies of a disk. Otherwise it returns "".
func (c *GuestCommands) commonStorageWarning(peer, diskName, localPool, peerPool string) string {
	info, _ := c.RecordSyncer.PeerInfo(peer)
	here, _ := c.Pools.Statuses().Find(localPool)
	there, _ := info.Pools.Find(peerPool)
	if common := pool.CommonStorage(here, there); common != "" {
		return fmt.Sprintf("both copies of disk %s are on %s, so one failure takes both; put one of them into another pool", diskName, common)
	}
	return ""
}

// viewDisks describes the disks of a guest that this node owns.
func (c *GuestCommands) viewDisks(g *guest.Guest) []api.DiskFile {
	files := diskFiles(g)
	for i := range files {
		f := &files[i]
		if f.Pool = c.Pools.Of(f.Path); g.Spec().Protection.Level != vm.ProtectNone && !f.Shared {
			f.ReplicaPool = c.replicaPool(g, f.Name)
		}
		if f.Pool != "" && f.ReplicaPool != "" {
			f.Warning = c.commonStorageWarning(c.partnerOf(g.ID), f.Name, f.Pool, f.ReplicaPool)
		}
	}
	return files
}
