package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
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
func (s *Service) TakeRecoveryPoint(ctx context.Context, g *guest.Guest, previousID string, onProgress func(readBytes int64)) (snapshot.Snapshot, error) {
	switch now := g.State(); {
	case now.LocalState().DiskFailure != "":
		return snapshot.Snapshot{}, fmt.Errorf("a disk has failed: %s", now.LocalState().DiskFailure)
	case now.Record().InstantRestore != nil:
		return snapshot.Snapshot{}, fmt.Errorf("%w: its disks are still being streamed", ErrBusy)
	case !now.IsOwner() || !now.HasLease() || !now.CheckedForLeftoverQEMU() || !now.IsSteady():
		return snapshot.Snapshot{}, fmt.Errorf("%w: it is being started, moved or restored, or has no lease", ErrBusy)
	}

	var point snapshot.Snapshot
	err := g.Do(ctx, guest.Command{Kind: operation.RecoveryPoint}, func(taking context.Context, _ *guest.Operation) (err error) {
		point, err = s.takePoint(ctx, taking, g, previousID, onProgress)
		return err
	})
	if errors.Is(err, guest.ErrBusy) {
		return snapshot.Snapshot{}, fmt.Errorf("%w: another job uses its disks", ErrBusy)
	}
	return point, err
}

// takePoint returns ErrBusy if a command has cancelled taking, which is derived from ctx.
func (s *Service) takePoint(ctx, taking context.Context, g *guest.Guest, previousID string, onProgress func(readBytes int64)) (snapshot.Snapshot, error) {
	store, err := s.Local.Open(taking)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	watched, cancel := context.WithCancelCause(taking)
	defer cancel(nil)
	defer watchSpace(watched, s.StateDir, cancel)()
	options := captureOptions{SnapshotOptions: api.SnapshotOptions{Name: "recovery-point", NoMemory: true}, isRecoveryPoint: true, previousID: previousID}
	wasRunning := g.State().Machine()
	point, err := s.captureAndStore(watched, g, options, store, api.SnapshotProgress{}, func(p api.SnapshotProgress) { onProgress(p.DoneBytes) })
	if now := g.State(); err != nil && ctx.Err() == nil && (taking.Err() != nil || now.Machine() != wasRunning || now.Starting()) {
		return point, fmt.Errorf("%w: a command has interrupted the point", ErrBusy)
	} else if err != nil {
		return point, causeOr(watched, err)
	}
	return point, nil
}

// IsUnchanged reports whether a stopped guest is known to equal a snapshot.
func IsUnchanged(g *guest.Guest, snap snapshot.Snapshot) bool {
	return IsUnchangedWhereKnown(g, snap) && !slices.Contains(snap.Files, "")
}

// IsUnchangedWhereKnown is IsUnchanged, but ignores the disks whose changes only a read reveals, such as shared ones.
func IsUnchangedWhereKnown(g *guest.Guest, snap snapshot.Snapshot) bool {
	spec := g.Spec()
	spec.OriginalName = "" // a snapshot's record omits it
	isSame := func(d specs.Disk, token string) bool { return g.DiskFileChangeToken(d) == token }
	return snap.RunState == string(vm.StateStopped) && !g.IsRunning() && !g.ShouldRun() && len(specs.Differences(spec, snap.Spec)) == 0 &&
		slices.EqualFunc(spec.Disks, snap.Files, isSame)
}

// RemoveRecoveryPoint removes a point from this node's store. If another point of the guest stays, little data becomes free.
func (s *Stores) RemoveRecoveryPoint(ctx context.Context, point snapshot.Snapshot, isLast bool) error {
	store, err := s.Local.Open(ctx)
	if err == nil {
		err = store.Remove(ctx, point.Key)
	}
	if s.pointGarbage.add(point); isLast {
		s.SchedulePrune()
	}
	return err
}

// pointGarbage is what removed recovery points have left since the last prune.
type pointGarbage struct {
	mu           sync.Mutex
	bytes        int64
	largestGuest int64
	since        time.Time
}

func (g *pointGarbage) add(point snapshot.Snapshot) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.bytes, g.largestGuest, g.since = g.bytes+point.AddedBytes, max(g.largestGuest, point.Bytes), cmp.Or(g.since, time.Now())
}

// isDue waits for a twentieth of the largest guest's data, or for an hour, because a prune reads all hash trees.
func (g *pointGarbage) isDue() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.bytes > max(g.largestGuest/20, int64(256*specs.MiB)) || g.bytes > 0 && time.Since(g.since) > time.Hour
}

func (g *pointGarbage) reset() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.bytes, g.since = 0, time.Time{}
}

// OpenStoreOf returns the snapshot store of any node.
func (s *Stores) OpenStoreOf(ctx context.Context, node string) (*snapshot.Store, error) {
	if node == s.Node {
		return s.Local.Open(ctx)
	}
	return s.remotes.open(ctx, node)
}
