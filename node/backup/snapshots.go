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
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// Snapshots takes, restores and clones snapshots of this node's guests. It implements
// api.Snapshotter.
type Snapshots struct {
	Commands service.Beside
	Local    *snapshot.Local
	QEMU     string // QEMU version, for display
	Peer     *Peer
	Alarms   *events.Alarms

	low     bool        // low-space alarm state; used only by Run
	clock   even        // used only by Run
	unused  atomic.Bool // the store may hold unreferenced data
	sharing sync.Mutex  // held during syncToPeer
}

// Snapshots implements api.Snapshotter.
func (s *Snapshots) Snapshots(ctx context.Context, name string) ([]api.Snapshot, error) {
	var list []kept
	var err error
	if name == "" {
		list, err = s.list(ctx)
	} else {
		list, err = s.of(ctx, name)
	}
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(list, func(a, b kept) int { return cmp.Or(cmp.Compare(a.Spec.Name, b.Spec.Name), cmp.Compare(a.VM, b.VM)) })
	views := []api.Snapshot{}
	for _, one := range list {
		v := s.view(list, one)
		v.Spec = nil
		views = append(views, v)
	}
	return views, nil
}

// ShowSnapshot implements api.Snapshotter.
func (s *Snapshots) ShowSnapshot(ctx context.Context, vmName, name string) (api.Snapshot, error) {
	one, err := s.named(ctx, vmName, name)
	if err != nil {
		return api.Snapshot{}, err
	}
	list, err := s.list(ctx)
	return s.view(list, one), err
}

func (s *Snapshots) view(list []kept, one kept) api.Snapshot {
	v := api.Snapshot{
		VM: one.Spec.Name, UUID: one.VM, Name: one.Name, ID: one.ID, Node: one.Node, Nodes: one.nodes, Time: api.Time{Time: one.Time}, Description: one.Description,
		State: one.RunState, Memory: one.Memory, Quiesced: one.Quiesced, PauseMS: float64(one.Pause.Microseconds()) / 1000,
		Bytes: one.Bytes, StoredBytes: one.Stored, Disks: []api.SnapshotDisk{}, Machine: one.Spec.Machine, QEMU: one.QEMU, Spec: &one.Spec,
	}
	if one.Memory {
		v.MemoryBytes = int64(one.Spec.Memory)
	}
	if !one.Expires.IsZero() {
		v.Expires = &api.Time{Time: one.Expires}
	}
	for _, d := range one.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	var plain []snapshot.Snapshot
	for _, k := range list {
		plain = append(plain, k.Snapshot)
	}
	if parent := snapshot.Parent(plain, one.Before); parent != "" {
		v.Parent = plain[slices.IndexFunc(plain, func(s snapshot.Snapshot) bool { return s.ID == parent })].Name
	}
	if g := s.Commands.Guests.Get(one.VM); g != nil {
		now := g.Now()
		v.VM, v.Current = now.Record.Spec.Name, snapshot.Parent(plain, now.Record.Snapshots) == one.ID
	}
	return v
}

// RemoveSnapshot implements api.Snapshotter.
func (s *Snapshots) RemoveSnapshot(ctx context.Context, vmName, name string) error {
	one, err := s.named(ctx, vmName, name)
	if err != nil {
		return snapshotsRemoveDamaged(ctx, s, name, err)
	}
	if s.inUse(one) {
		return api.Errorf(api.Conflict, "remove snapshot %s of %s: the guest is being restored from it", name, vmName).WithHint("Try again when that is done.")
	}
	if err := s.remove(ctx, one); err != nil {
		return err
	}
	s.Commands.Journal.Record(events.Info, "snapshot-removed", one.Spec.Name, fmt.Sprintf("snapshot %s of %s removed", one.Name, one.Spec.Name))
	return nil
}

// snapshotError converts err into an API error that names the attempted operation.
func snapshotError(what string, err error) error {
	var said *api.Error
	switch {
	case err == nil, errors.As(err, &said):
		return err
	case errors.Is(err, checkpoint.ErrNotYet):
		return api.Errorf(api.Failed, "%s: %v", what, err).WithHint("If the guest is just starting, try again in a few seconds. --no-memory keeps its disks now.")
	case errors.Is(err, repository.ErrFull), errors.Is(err, vm.ErrNoRoom):
		return api.Errorf(api.Conflict, "%s: %v", what, err).WithHint("Remove snapshots with `vmctl snapshot rm`, or free space on the disk that has the agent's state directory.")
	}
	return api.Errorf(api.Failed, "%s: %v", what, err)
}

// CheckNewName fails if name is invalid or in use by a guest. Call it before copying data for a new
// guest.
func (s *Snapshots) Nameable(name string) error {
	if err := vm.CheckName(name); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if other, err := s.Commands.Guests.Named(name); err == nil {
		return api.Errorf(api.Conflict, "there is a guest named %s already, with UUID %s", name, other.ID).WithHint("Give the new one another name.")
	}
	return nil
}

// notStartedError wraps the start error of a guest that was just created or restored. The message
// says that the guest exists, so that the user does not create a second copy.
func NotStarted(name string, err error) error {
	said := *api.AsError(err)
	said.Message = fmt.Sprintf("%s is here, with its disks, but does not run: %s", name, said.Message)
	said.Hint = strings.TrimSpace(fmt.Sprintf("%s When that is mended, start it: `vmctl vm start %s`.", said.Hint, name))
	return &said
}

// expiresAt returns the expiry time of a snapshot taken at the given time, or the zero time if it
// never expires.
func expiresAt(at time.Time, after time.Duration) time.Time {
	if after <= 0 {
		return time.Time{}
	}
	return at.Add(after)
}
