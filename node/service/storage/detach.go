package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// releaseTimeout limits the wait for the standbys of a detached pool to end.
const releaseTimeout = 30 * time.Second

// DetachPool closes this node's replicas in a pool, and keeps them closed until the pool is added again.
func (s *Service) DetachPool(ctx context.Context, name string) (api.Pool, error) {
	warnings, err := s.markDetached(ctx, name)
	if err != nil {
		return api.Pool{}, err
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	defer s.Peers.TriggerSync()
	status, _ := s.pools.Refresh(ctx).Find(name)
	s.Journal.Record(events.Warning, "pool-detached", "", "pool "+name+" was detached on this node, and its replicas protect no guest")

	for _, g := range s.guestsIn(name) {
		err := g.Secondary.ReleaseDetached(ctx)
		if err != nil || g.IsRunning() || g.State().PendingFailover() != nil {
			return api.Pool{}, api.Errorf(api.Conflict, "detach pool %s: %s still uses it", name, g.Name()).
				WithHint("Leave the drive in place. Run `vmctl node maintenance on`, and repeat the command.")
		}
	}

	view := viewPools(s.Node, pool.Statuses{status})[0]
	view.Warnings = append(warnings, s.describeStrayFiles(name)...)
	return view, nil
}

func (s *Service) markDetached(ctx context.Context, name string) (warnings []string, _ error) {
	defer s.capacity.LockAdmission()()
	err := s.pools.Detach(ctx, name, func() (err error) {
		warnings, err = s.checkUnused(name)
		return err
	})
	return warnings, err
}

// checkUnused refuses while the pool is in use, or may have the only current copy of a guest. Its warnings name the older
// copies that it may hold.
func (s *Service) checkUnused(name string) (warnings []string, _ error) {
	needsPool := func(path string) bool { return s.pools.Of(path) == name || name == specs.LocalPool }
	if slices.ContainsFunc(s.capacity.Provisioning.DiskPaths(), needsPool) {
		return nil, api.Errorf(api.Conflict, "detach pool %s: a guest is being created in it", name).WithHint("Try again when that is done.")
	}

	for _, g := range s.guestsIn(name) {
		switch {
		case g.IsOwner() && (g.IsRunning() || g.ShouldRun()):
			return nil, api.Errorf(api.Conflict, "detach pool %s: %s runs from it", name, g.Name()).
				WithHint("%s", s.adviseEmptying(name))
		case g.IsOwner():
			return nil, api.Errorf(api.Unsafe, "detach pool %s: it holds files of the stopped guest %s", name, g.Name()).
				WithHint("%s If the disks are lost, remove the guest.", s.adviseEmptying(name))
		case !s.Peers.IsReachable(g.OwnerName()):
			return nil, api.Errorf(api.Unsafe, "detach pool %s: it may have the only copy of %s, because node %s does not answer", name, g.Name(), g.OwnerName()).
				WithHint("First bring that node back, or recover the guest; `vmctl status` says how.")
		case slices.ContainsFunc(s.Peers.Info(g.OwnerName()).Pools, func(p pool.Status) bool { return p.Problem != "" }):
			return nil, api.Errorf(api.Unsafe, "detach pool %s: it may have the only copy of %s, because a pool of node %s is unavailable", name, g.Name(), g.OwnerName()).
				WithHint("First repair that pool, or recover the guest; `vmctl status` says how.")
		}

		diverged, _ := g.Secondary.Diverged.LastKnown()
		if slices.ContainsFunc(diverged, func(d records.DivergedDisks) bool { return !d.ReplicaComplete && !d.Superseded }) {
			return nil, api.Errorf(api.Unsafe, "detach pool %s: the diverged disks of %s may have the only copy of some writes", name, g.Name()).
				WithHint("First export and remove them; see `vmctl vm diverged %s`.", g.Name())
		}
		if len(diverged) > 0 {
			warnings = append(warnings, fmt.Sprintf("the diverged disks of %s may be lost with the pool's storage; see `vmctl vm diverged %[1]s`", g.Name()))
		}
	}
	return warnings, nil
}

// adviseEmptying says how this node's own guests leave a pool.
func (s *Service) adviseEmptying(name string) string {
	switch {
	case s.Peers.Any():
		return "First run `vmctl node maintenance on`."
	case name == specs.LocalPool:
		return pool.DrainAdvice(name) + " " + pool.DatabaseAdvice
	}
	return pool.DrainAdvice(name)
}

// describeStrayFiles names what the drive of specs.LocalPool holds besides the files of known guests, such as removed disks.
func (s *Service) describeStrayFiles(name string) (warnings []string) {
	if name != specs.LocalPool {
		return nil
	}

	dir := vm.GuestsDir(s.StateDir)
	entries, _ := os.ReadDir(dir) // a failed drive must be replaceable too
	for _, entry := range entries {
		if entry.Name() != "lost+found" && s.Guests.Get(entry.Name()) == nil {
			warnings = append(warnings, filepath.Join(dir, entry.Name())+" is not rebuilt on a new drive; copy it if you need it")
		}
	}
	return warnings
}

// attachLocal is AddPool for a detached specs.LocalPool.
func (s *Service) attachLocal(ctx context.Context, options api.PoolOptions) (api.Pool, error) {
	settings := pool.Options{Default: options.Default, Shared: options.Shared, Force: options.Force}
	err := s.pools.AttachLocal(ctx, options.Location, settings, func() (err error) {
		for _, g := range s.guestsIn(specs.LocalPool) {
			err = errors.Join(err, g.DistrustDirectory())
		}
		return err
	})
	if err != nil {
		return api.Pool{}, err
	}

	ctx = context.WithoutCancel(ctx)
	defer s.Peers.TriggerSync()
	status, _ := s.pools.Refresh(ctx).Find(specs.LocalPool)
	for _, g := range s.Guests.List() {
		g.Secondary.FollowAttach(ctx)
	}
	s.Journal.Record(events.Info, "pool-added", "", "pool "+specs.LocalPool+" is attached again on this node")
	return viewPools(s.Node, pool.Statuses{status})[0], nil
}

// guestsIn returns the guests that have a file in one of this node's pools that can be detached.
func (s *Service) guestsIn(name string) []*guest.Guest {
	return slices.DeleteFunc(s.Guests.List(), func(g *guest.Guest) bool {
		if name == specs.LocalPool { // it has the guest's directory, wherever the disks are
			now := g.State()
			return !now.IsOwner() && !now.LocalState().HasDisks() && now.LocalState().Prepared == 0 && disk.IsMissing(g.Layout.State)
		}

		isInPool := func(path string) bool { return s.pools.Of(path) == name }
		return s.pools.IsShared(name) || !slices.ContainsFunc(externalFiles(g), isInPool)
	})
}
