package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store"
	"vmctl/vm"
)

// SnapshotManager takes, restores and clones snapshots of this node's guests. It implements
// api.Snapshotter.
type SnapshotManager struct {
	service.Base
	db          *store.DB
	pools       *pool.Manager
	hardware    *hardware.Service
	capacity    *capacity.Service
	storage     *storage.Service
	topology    *topology.Service
	creator     *guests.Creator
	power       *guests.Power
	remover     *guests.Remover
	jobs        *api.JobList
	LocalStore  *snapshot.LocalStore
	QEMUVersion string // QEMU version, for display
	Peer        *PeerSnapshotStore

	lowSpace   bool         // low-space alarm state; used only by Run
	ages       snapshotAges // used only by Run
	agesSaved  time.Time    // when ages was last stored; used only by Run
	needsPrune atomic.Bool  // the store may hold unreferenced data
	peerSyncMu sync.Mutex   // held during syncToPeer
}

// NewSnapshotManager returns a SnapshotManager.
func NewSnapshotManager(base service.Base, db *store.DB, localStore *snapshot.LocalStore, qemuVersion string, peer *PeerSnapshotStore, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service, storage *storage.Service, topology *topology.Service, creator *guests.Creator, power *guests.Power, remover *guests.Remover, jobs *api.JobList) *SnapshotManager {
	return &SnapshotManager{Base: base, db: db, LocalStore: localStore, QEMUVersion: qemuVersion, Peer: peer, pools: pools, hardware: hardware, capacity: capacity, storage: storage, topology: topology, creator: creator, power: power, remover: remover, jobs: jobs}
}

// Snapshots lists the snapshots of a guest, or of all guests if guestName is empty.
func (s *SnapshotManager) Snapshots(ctx context.Context, guestName string) ([]api.Snapshot, error) {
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
	removed := s.remover.RemovedGuestNames()
	names := map[string]string{} // by UUID, so that the snapshots of a renamed guest stay together
	for _, snap := range list {
		names[snap.VM] = currentName(s.Guests.Get(snap.VM), cmp.Or(removed[snap.VM], snap.Spec.Name))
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

// ShowSnapshot returns the named snapshot, including its spec.
func (s *SnapshotManager) ShowSnapshot(ctx context.Context, vmName, snapshotName string) (api.Snapshot, error) {
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return api.Snapshot{}, err
	}
	list, err := s.list(ctx)
	return s.view(list, snap), err
}

func (s *SnapshotManager) view(list []storedSnapshot, snap storedSnapshot) api.Snapshot {
	v := api.Snapshot{
		VM: snap.Spec.Name, UUID: snap.VM, Name: snap.Name, ID: snap.ID, Node: snap.Node, Nodes: snap.nodes, Time: api.Time{Time: snap.Time}, Description: snap.Description,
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
	var snapshots []snapshot.Snapshot
	for _, k := range list {
		snapshots = append(snapshots, k.Snapshot)
	}
	if parent := snapshot.NearestAncestorID(snapshots, snap.Before); parent != "" {
		v.ParentID = parent
		v.Parent = snapshots[slices.IndexFunc(snapshots, func(s snapshot.Snapshot) bool { return s.ID == parent })].Name
	}
	if g := s.Guests.Get(snap.VM); g != nil {
		now := g.State()
		v.VM, v.Current = now.Record().Spec.Name, snapshot.NearestAncestorID(snapshots, now.Record().Snapshots) == snap.ID
	}
	return v
}

// RemoveSnapshot removes the named snapshot from both nodes.
func (s *SnapshotManager) RemoveSnapshot(ctx context.Context, vmName, snapshotName string) error {
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return removeDamagedSnapshot(ctx, s, snapshotName, err)
	}
	if s.isInUse(snap) {
		return api.Errorf(api.Conflict, "remove snapshot %s of %s: the guest is being restored from it", snapshotName, vmName).WithHint("Try again when that is done.")
	}
	if err := s.remove(ctx, snap); err != nil {
		return err
	}
	s.Journal.Record(events.Info, "snapshot-removed", snap.Spec.Name, fmt.Sprintf("snapshot %s of %s removed", snap.Name, snap.Spec.Name))
	return nil
}

// snapshotError converts err into an API error that names the attempted operation.
func snapshotError(op string, err error) error {
	var apiErr *api.Error
	switch {
	case err == nil, errors.As(err, &apiErr):
		return err
	case errors.Is(err, checkpoint.ErrCaptureNotReady):
		return api.Errorf(api.Failed, "%s: %v", op, err).WithHint("If the guest is still starting, try again in a few seconds. --no-memory snapshots its disks now.")
	case errors.Is(err, repository.ErrFull), errors.Is(err, vm.ErrNoSpace):
		return api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Remove snapshots with `vmctl snapshot rm`, or free space on the disk that has the agent's state directory.")
	}
	return api.Errorf(api.Failed, "%s: %v", op, err)
}

// CheckNewGuestName fails if name is invalid or in use by a guest. Call it before copying data for
// a new guest.
func (s *SnapshotManager) CheckNewGuestName(name string) error {
	if err := vm.CheckGuestName(name); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if other, err := s.Guests.Lookup(name); err == nil {
		return api.Errorf(api.Conflict, "there is a guest named %s already, with UUID %s", name, other.ID).WithHint("Choose another name for the new guest.")
	}
	return nil
}

// notStartedError wraps the start error of a guest that was just created or restored. The message
// says that the guest exists, so that the user does not create a second copy.
func notStartedError(name string, err error) error {
	apiErr := *api.AsError(err)
	apiErr.Message = fmt.Sprintf("%s and its disks are in place, but it did not start: %s", name, apiErr.Message)
	apiErr.Hint = strings.TrimSpace(fmt.Sprintf("%s When that is fixed, start it: `vmctl vm start %s`.", apiErr.Hint, name))
	return &apiErr
}

// expiresAt returns the expiry time of a snapshot taken at the given time, or the zero time if it
// never expires.
func expiresAt(at time.Time, after time.Duration) time.Time {
	if after <= 0 {
		return time.Time{}
	}
	return at.Add(after)
}
