package snapshots

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// ErrBusy means that a recovery point has given way to something else.
var ErrBusy = errors.New("the guest is busy")

// TakeRecoveryPoint takes a snapshot of a guest's disks for another site. Such a snapshot is not listed, is no ancestor of the
// next one, and gives way to every command. previousID names the guest's last point, if any.
func (s *Service) TakeRecoveryPoint(ctx context.Context, g *guest.Guest, previousID string) (snapshot.Snapshot, error) {
	switch now := g.State(); {
	case now.LocalState().DiskFailure != "":
		return snapshot.Snapshot{}, fmt.Errorf("a disk has failed: %s", now.LocalState().DiskFailure)
	case now.Record().InstantRestore != nil:
		return snapshot.Snapshot{}, fmt.Errorf("%w: its disks are still being streamed", ErrBusy)
	case !now.IsOwner() || !now.HasLease() || !now.CheckedForLeftoverQEMU() || guest.HasOperationInProgress(now):
		return snapshot.Snapshot{}, fmt.Errorf("%w: it is being started, moved or restored, or has no lease", ErrBusy)
	}
	taking, op := g.TryAdmitInBackground(ctx, operation.Record{Kind: operation.RecoveryPoint})
	if op == nil {
		return snapshot.Snapshot{}, fmt.Errorf("%w: another job uses its disks", ErrBusy)
	}
	defer op.End()
	store, err := s.Local.Open(taking)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	watched, cancel := context.WithCancelCause(taking)
	defer cancel(nil)
	defer watchSpace(watched, s.StateDir, cancel)()
	options := captureOptions{SnapshotOptions: api.SnapshotOptions{Name: "recovery-point", NoMemory: true}, isRecoveryPoint: true, previousID: previousID}
	wasRunning := g.State().Machine()
	point, err := s.captureAndStore(watched, g, options, store, api.SnapshotProgress{}, func(api.SnapshotProgress) {})
	if now := g.State(); err != nil && ctx.Err() == nil && (taking.Err() != nil || now.Machine() != wasRunning || now.Starting()) {
		return point, fmt.Errorf("%w: a command has interrupted the point", ErrBusy)
	} else if err != nil {
		return point, causeOr(watched, err)
	}
	return point, nil
}

// IsUnchanged reports whether a stopped guest is known to equal a snapshot.
func IsUnchanged(g *guest.Guest, snap snapshot.Snapshot) bool {
	spec := g.Spec()
	spec.OriginalName = "" // a snapshot's record omits it
	isSame := func(d specs.Disk, token string) bool { return token != "" && g.DiskFileChangeToken(d) == token }
	return snap.RunState == string(vm.StateStopped) && !g.IsRunning() && !g.ShouldRun() && len(specs.Differences(spec, snap.Spec)) == 0 &&
		slices.EqualFunc(spec.Disks, snap.Files, isSame)
}

// RemoveRecoveryPoint removes a point from this node's store. A prune reads all hash trees, so it waits until the removed
// points have left a twentieth of the guest's data behind, or for an hour.
func (s *Stores) RemoveRecoveryPoint(ctx context.Context, point snapshot.Snapshot) error {
	store, err := s.Local.Open(ctx)
	if err != nil {
		return err
	}
	s.pointGarbage.Lock()
	defer s.pointGarbage.Unlock()
	garbage := &s.pointGarbage
	if garbage.bytes += point.AddedBytes; garbage.bytes > max(point.Bytes/20, int64(256*specs.MiB)) || time.Since(garbage.pruned) > time.Hour {
		garbage.bytes, garbage.pruned = 0, time.Now()
		defer s.SchedulePrune()
	}
	return store.Remove(ctx, point.Key)
}

// OpenStoreOf returns the snapshot store of any node.
func (s *Stores) OpenStoreOf(ctx context.Context, node string) (*snapshot.Store, error) {
	if node == s.Node {
		return s.Local.Open(ctx)
	}
	return s.remotes.open(ctx, node)
}
