package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/replication/checkpoint"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/localtime"
)

// RemovedNames knows what removed guests were called.
type RemovedNames interface {
	// RemovedGuestNames returns, by UUID, the last names of the guests that were renamed and later removed.
	RemovedGuestNames() map[string]string
}

// Service takes, lists, verifies and removes the snapshots of guests.
type Service struct {
	*Stores
	removed     RemovedNames
	qemuVersion string // for display
}

// New returns a Service.
func New(stores *Stores, removed RemovedNames, qemuVersion string) *Service {
	return &Service{Stores: stores, removed: removed, qemuVersion: qemuVersion}
}

// Snapshots lists the snapshots of a guest, or of all guests if guestName is empty.
func (s *Service) Snapshots(ctx context.Context, guestName string) ([]api.Snapshot, error) {
	var list []storedSnapshot
	var err error
	if guestName == "" {
		list, err = s.list(ctx)
	} else {
		list, err = s.listForGuest(ctx, guestName)
	}
	if err != nil {
		return nil, err
	}
	removed := s.removed.RemovedGuestNames()
	names := map[string]string{} // by UUID, so that the snapshots of a renamed guest stay together
	for _, snap := range list {
		names[snap.VM] = CurrentName(s.Guests.Get(snap.VM), cmp.Or(removed[snap.VM], snap.Spec.Name))
	}
	slices.SortStableFunc(list, func(a, b storedSnapshot) int {
		return cmp.Or(cmp.Compare(names[a.VM], names[b.VM]), cmp.Compare(a.VM, b.VM))
	})
	views := []api.Snapshot{}
	for _, snap := range list {
		v := s.view(list, snap)
		v.VM, v.Spec = names[snap.VM], nil
		views = append(views, v)
	}
	return views, nil
}

// CurrentName returns the name of a guest, or storedName if the guest is nil because it was deleted.
func CurrentName(g *guest.Guest, storedName string) string {
	if g == nil {
		return storedName
	}
	return g.Name()
}

// ShowSnapshot returns the named snapshot, including its spec.
func (s *Service) ShowSnapshot(ctx context.Context, vmName, snapshotName string) (api.Snapshot, error) {
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return api.Snapshot{}, err
	}
	list, err := s.list(ctx)
	return s.view(list, snap), err
}

func (s *Service) view(list []storedSnapshot, snap storedSnapshot) api.Snapshot {
	v := api.Snapshot{
		VM: snap.Spec.Name, UUID: snap.VM, Name: snap.Name, ID: snap.ID, Node: snap.Node,
		Nodes: snap.nodes, Time: api.Time{Time: snap.Time}, Description: snap.Description, Temporary: snap.Passing,
		State: snap.RunState, Memory: snap.Memory, Quiesced: snap.Quiesced, PauseMS: float64(snap.Pause.Microseconds()) / 1000,
		Bytes: snap.Bytes, StoredBytes: snap.AddedBytes, Disks: []api.SnapshotDisk{}, Machine: snap.Spec.Machine, QEMU: snap.QEMU, Spec: &snap.Spec,
	}
	if snap.Memory {
		v.MemoryBytes = int64(snap.Spec.Memory)
	}
	if !snap.Expires.IsZero() {
		v.Expires = &api.Time{Time: snap.Expires}
	}
	for _, d := range snap.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	exists := func(id string) bool { return indexOfID(list, id) >= 0 }
	if parent := snapshot.NearestAncestorID(exists, snap.Before); parent != "" {
		v.ParentID = parent
		v.Parent = list[indexOfID(list, parent)].Name
	}
	if g := s.Guests.Get(snap.VM); g != nil {
		now := g.State()
		v.VM, v.Current = now.Record().Spec.Name, snapshot.NearestAncestorID(exists, now.Record().Snapshots) == snap.ID
	}
	return v
}

// indexOfID does without slices.IndexFunc, which would copy each of the large elements.
func indexOfID(list []storedSnapshot, id string) int {
	for i := range list {
		if list[i].ID == id {
			return i
		}
	}
	return -1
}

// RemoveSnapshot removes the named snapshot from all nodes.
func (s *Service) RemoveSnapshot(ctx context.Context, vmName, snapshotName string) error {
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return s.removeDamagedSnapshot(ctx, snapshotName, err)
	}
	if g := s.attacherOf(snap); g != nil {
		return api.Errorf(api.Conflict, "remove snapshot %s: one of its disks is attached to %s", snap.Name, g.Name()).
			WithHint("First detach that disk in the guest's settings, or with `vmctl vm disk rm`.")
	}
	if s.isInUse(snap) {
		return api.Errorf(api.Conflict, "remove snapshot %s of %s: the guest is being restored from it", snapshotName, vmName).
			WithHint("Try again when that is done.")
	}
	if err := s.remove(ctx, snap); err != nil {
		return err
	}
	s.Journal.Record(events.Info, "snapshot-removed", snap.Spec.Name, fmt.Sprintf("snapshot %s of %s removed", snap.Name, snap.Spec.Name))
	return nil
}

// listForGuest returns the snapshots of a guest, which may have been deleted.
func (s *Service) listForGuest(ctx context.Context, name string) ([]storedSnapshot, error) {
	all, err := s.list(ctx)
	if err != nil {
		return nil, err
	}
	if g, err := s.Guests.Lookup(name); err == nil {
		return snapshotsOfGuest(all, g.ID), nil
	} else if api.AsError(err).Code != api.NotFound {
		return nil, err
	}
	var uuids []string
	removed := s.removed.RemovedGuestNames()
	for _, snap := range all {
		if (cmp.Or(removed[snap.VM], snap.Spec.Name) == name || snap.VM == name) && !s.Guests.Exists(snap.VM) && !slices.Contains(uuids, snap.VM) {
			uuids = append(uuids, snap.VM)
		}
	}
	switch len(uuids) {
	case 0:
		return nil, api.Errorf(api.NotFound, "no guest is named %q, and no snapshot has that guest name", name).
			WithHint("`vmctl snapshot ls` lists all snapshots.")
	case 1:
		return snapshotsOfGuest(all, uuids[0]), nil
	}
	return nil, api.Errorf(api.Conflict, "several removed guests were named %q", name).
		WithHint("Use a UUID; `vmctl snapshot ls --output json` shows the UUIDs.")
}

// find returns the guest's snapshot with the given name or ID.
func (s *Service) find(ctx context.Context, vmName, name string) (snap storedSnapshot, err error) {
	list, err := s.listForGuest(ctx, vmName)
	if err != nil {
		return snap, err
	}
	if i := slices.IndexFunc(list, func(k storedSnapshot) bool { return k.ID == name }); i >= 0 {
		return list[i], nil
	}
	var namesakes []string // a name can be used again while the node that has its first snapshot is unreachable
	for _, k := range list {
		if k.Name == name {
			snap, namesakes = k, append(namesakes, fmt.Sprintf("%s (%s)", k.ID, localtime.Format(k.Time)))
		}
	}
	if len(namesakes) == 1 {
		return snap, nil
	} else if len(namesakes) > 1 {
		return storedSnapshot{}, api.Errorf(api.Conflict, "%s has %d snapshots named %q", vmName, len(namesakes), name).
			WithHint("Give an ID instead of the name: %s.", strings.Join(namesakes, ", "))
	}
	notFound := api.Errorf(api.NotFound, "%s has no snapshot %q", vmName, name)
	_, all, _ := s.listLocal(ctx) // the list only improves the error's hint
	if i := slices.IndexFunc(all, func(k storedSnapshot) bool { return k.Spec.Name == vmName && k.Name == name }); i >= 0 {
		return snap, notFound.WithHint("A guest that had that name has such a snapshot: use its UUID, %s, instead of the name.", all[i].VM)
	}
	for _, node := range s.Peers.Names() {
		if !slices.Contains(s.remotes.reachable(), node) {
			return snap, notFound.WithHint("Node %s may have it, but is unreachable. `vmctl snapshot ls %s` lists the snapshots on this node.", node, vmName)
		}
	}
	return snap, notFound.WithHint("`vmctl snapshot ls %s` lists them.", vmName)
}

// snapshotError converts err into an API error that names the attempted operation.
func snapshotError(op string, err error) error {
	var apiErr *api.Error
	switch {
	case err == nil, errors.As(err, &apiErr):
		return err
	case errors.Is(err, checkpoint.ErrCaptureNotReady):
		return api.Errorf(api.Failed, "%s: %v", op, err).
			WithHint("When that has changed, try again. --no-memory snapshots its disks now.")
	case errors.Is(err, repository.ErrDamaged):
		return api.Errorf(api.Failed, "%s: %v", op, err).
			WithHint("With --accept-loss, `vmctl snapshot restore` and `vmctl backup restore` restore what is intact, and list the lost ranges.")
	case errors.Is(err, repository.ErrFull), errors.Is(err, vm.ErrNoSpace):
		return api.Errorf(api.Conflict, "%s: %v", op, err).
			WithHint("Free some space there. If that is the state directory, remove snapshots with `vmctl snapshot rm`.")
	}
	return api.Errorf(api.Failed, "%s: %v", op, err)
}
