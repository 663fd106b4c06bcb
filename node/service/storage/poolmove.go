package storage

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/vm/disk"
)

// movePool follows a pool to another path, if options name the place where its storage is now.
func (s *Service) movePool(ctx context.Context, options api.PoolOptions) (isMoved bool, warnings []string, err error) {
	s.moveMu.Lock()
	defer s.moveMu.Unlock()
	move, err := s.pools.PlanMove(ctx, options.Name, options.Location, pool.Options{Shared: options.Shared, Replace: options.Replace})
	if move == nil {
		return false, nil, err
	}
	attempt := fmt.Sprintf("move pool %s to %s", move.Pool, move.To)
	check := func(g *guest.Guest) error { return checkPoolMayMove(ctx, g, attempt, *move, options.Replace) }
	err = whileHolding(ctx, s.Guests.ListInvolved(), attempt, *move, check, func() (err error) {
		warnings, err = s.switchPoolPath(ctx, attempt, *move)
		return err
	})
	return err == nil, warnings, err
}

// whileHolding admits an operation on each of the guests that has files in the pool, and checks that guest. It calls run before any of
// those operations ends.
func whileHolding(ctx context.Context, guests []*guest.Guest, attempt string, move pool.Move, check func(*guest.Guest) error, run func() error) error {
	i := slices.IndexFunc(guests, func(g *guest.Guest) bool { return slices.ContainsFunc(externalFiles(g), move.Holds) })
	if i < 0 {
		return run()
	}

	g := guests[i]
	proceed := func() error {
		if err := check(g); err != nil {
			return err
		}
		return whileHolding(ctx, guests[i+1:], attempt, move, check, run)
	}

	isAdmitted := false
	err := g.Do(ctx, guest.Command{Kind: operation.MovePool, Attempt: attempt + ", which holds"}, func(context.Context, *guest.Operation) error {
		isAdmitted = true
		return proceed()
	})
	if !isAdmitted && g.Activity().Has(mayWaitForPool) {
		return proceed()
	}
	return err
}

func checkPoolMayMove(ctx context.Context, g *guest.Guest, attempt string, move pool.Move, replaces bool) error {
	if g.IsRunning() {
		return api.Errorf(api.Conflict, "%s: %s runs from it", attempt, g.Name()).WithHint("First stop or migrate that guest.")
	}

	conflicts := []guest.Conflict{guest.StreamedDuringMove(move), guest.CopiedByMove(move)}
	if !replaces {
		conflicts = append(conflicts, mayPredateReplica(move))
	}
	return g.RefuseIf(ctx, attempt+", which holds", conflicts...)
}

// switchPoolPath commits the move of a pool, and replaces the former path wherever it is stored.
func (s *Service) switchPoolPath(ctx context.Context, attempt string, move pool.Move) (warnings []string, err error) {
	if err := s.beginMove(attempt, move); err != nil {
		return nil, err
	}
	for _, g := range s.Guests.ListInvolved() {
		failure := g.Step(func() error { return g.Secondary.FollowPoolMove(ctx, move) })
		err = errors.Join(err, failure)
		warnings = append(warnings, filesLeftBehind(g, move)...)
	}
	if err == nil {
		err = s.pools.FinishMove(move)
	}
	if err != nil {
		return nil, api.Errorf(api.Failed, "%s: %v", attempt, err).WithHint("Repeat the command, or restart the agent.")
	}
	for _, g := range s.Guests.ListInvolved() {
		if !g.IsOwner() && slices.ContainsFunc(externalFiles(g), move.Holds) {
			g.Secondary.RecheckHostPrerequisites() // a migration may follow at once
		}
	}
	s.Journal.Record(events.Info, "pool-moved", "", fmt.Sprintf("pool %s has moved from %s to %s on this node", move.Pool, move.From, move.To))
	return warnings, nil
}

// mayPredateReplica is guest.CopiedByMove for a replica that is outdated. A copy of the pool can be older still, and only the user knows.
func mayPredateReplica(move pool.Move) guest.Conflict {
	return func(_ context.Context, g *guest.Guest, attempt string) error {
		if !g.IsOwner() || !g.HasConfiguredProtection() || g.State().Partner() == "" || g.State().PendingFailover() != nil {
			return nil
		}

		for _, d := range g.Spec().LocalDisks() {
			former := g.DiskFile(d).Path
			path := move.Path(former)
			if path != former && !g.Ledger().IsImageAt(d.Name, path) {
				return api.Errorf(api.Conflict, "%s %s: %s may be a copy that is even older than the outdated replica, which it would overwrite",
					attempt, g.Name(), path).
					WithHint("Save the replica's files on node %s if they may be newer. Then repeat the command with --replace.", g.State().Partner())
			}
		}
		return nil
	}
}

// mayWaitForPool reports whether the recovery of an operation may need the pool's new path.
func mayWaitForPool(h operation.Holder) bool { return h.IsUnattended && h.Uses != 0 }

func (s *Service) beginMove(attempt string, move pool.Move) error {
	defer s.capacity.LockAdmission()()
	if slices.ContainsFunc(s.capacity.Provisioning.DiskPaths(), move.Holds) {
		return api.Errorf(api.Conflict, "%s: a guest is being created in it", attempt).WithHint("Try again when that is done.")
	}
	return s.pools.BeginMove(move)
}

// filesLeftBehind names the guest's disks that have vanished with the pool's former path, but do not belong to the pool.
func filesLeftBehind(g *guest.Guest, move pool.Move) (warnings []string) {
	for _, d := range g.Spec().LocalDisks() {
		if path := g.DiskFile(d).Path; move.IsBelowFormerPath(path) && disk.IsMissing(path) {
			warnings = append(warnings, fmt.Sprintf("disk %s of %s is not in the pool and stays at %s; put a symbolic link there", d.Name, g.Name(), path))
		}
	}
	return warnings
}
