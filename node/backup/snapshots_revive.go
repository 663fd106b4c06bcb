package backup

import (
	"context"
	"fmt"
	"os"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm"
)

// Recreate restores a deleted guest from a local snapshot, with its name, UUID and MAC addresses.
// The guest resumes from the snapshot's memory, or stays stopped if there is none. Until the peer
// and the witness have acknowledged the deletion, the old UUID still denotes a guest to be deleted;
// the guest then gets a new UUID and boots instead of resuming.
func (s *Snapshots) Revive(ctx context.Context, id string, options api.RestoreOptions, tell func(api.SnapshotWork)) (work api.SnapshotWork, err error) {
	one, err := s.byID(ctx, id)
	if err != nil {
		return work, err
	}
	name := one.Spec.Name
	free, err := s.Commands.Free(ctx, one.VM)
	if err != nil {
		return work, err
	}
	v, err := s.make(ctx, one, name, options.Force, func(spec *vm.Spec) {
		if spec.NICs, spec.CloudInit = one.Spec.NICs, one.Spec.CloudInit; free {
			spec.UUID = one.VM
		}
	}, &work, tell)
	if err != nil {
		return work, snapshotError("restore "+name, err)
	}
	s.Commands.Journal.Record(events.Info, "guest-revived", v.Name, fmt.Sprintf("%s was made again, as it was at %s", v.Name, one.Time.Local().Format("2006-01-02 15:04:05")))
	work.Warnings = append(work.Warnings, v.Warnings...)
	work.Warnings = append(work.Warnings, notInUserFiles(one.Spec)...)
	if !free {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the other node or the witness has not heard yet that %s was removed, so it has another UUID, and its memory is not used", name))
	}
	if one.Memory && !options.NoMemory {
		work.Phase = api.SnapshotStarting
		tell(work)
		if !free {
			_, err = s.Commands.Act(ctx, v.UUID, api.Start, api.Option{Force: options.Force})
		} else {
			if work.Resumed, err = s.GoOn(ctx, one.Snapshot, ""); err == nil && !work.Resumed {
				work.Warnings = append(work.Warnings, fmt.Sprintf("%s has booted, for its memory cannot be used here: `vmctl events` says why", name))
			}
		}
	}
	if err != nil {
		return work, NotStarted(v.Name, err)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// CreateTestGuest creates a guest for a restore test from a local snapshot. The guest has a new
// identity and no NICs, and is never failed over or restarted.
func (s *Snapshots) Trial(ctx context.Context, id, name string, force bool, tell func(api.SnapshotWork)) (uuid string, err error) {
	one, err := s.byID(ctx, id)
	if err != nil {
		return "", err
	}
	var work api.SnapshotWork
	v, err := s.make(ctx, one, name, force, func(spec *vm.Spec) {
		spec.NICs, spec.CPUs, spec.Autostart, spec.Recovery = nil, 1, false, vm.Recovery{}
		spec.Protection, spec.Restart = vm.Protection{Level: vm.ProtectNone}, vm.Restart{Policy: vm.RestartNever}
	}, &work, tell)
	return v.UUID, err
}

func (s *Snapshots) byID(ctx context.Context, id string) (kept, error) {
	_, all, err := s.here(ctx)
	if err != nil {
		return kept{}, err
	}
	for _, k := range all {
		if k.ID == id {
			return k, k.Whole()
		}
	}
	return kept{}, api.Errorf(api.NotFound, "there is no snapshot %s on this node", id)
}

// createGuest creates a guest with the snapshot's disks. adjust makes the final changes to its
// spec.
func (s *Snapshots) make(ctx context.Context, one kept, name string, force bool, change func(*vm.Spec), work *api.SnapshotWork, tell func(api.SnapshotWork)) (v api.VM, err error) {
	*work = api.SnapshotWork{VM: name, Snapshot: one.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(s.Commands.StateDir, "clone-")
	if err != nil {
		return v, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloned(ctx, one, name, dir)
	if err != nil {
		return v, err
	}
	spec.Accel = vm.AccelAuto
	change(&spec)
	return s.Commands.Create(ctx, spec, force, s.filler(one, spec, work, tell))
}

// diskWriter returns a function that writes the snapshot's disks to a new guest. The function fails
// if free space falls below the reserve for the other guests.
func (s *Snapshots) filler(one kept, spec vm.Spec, work *api.SnapshotWork, tell func(api.SnapshotWork)) func(context.Context, vm.Layout) error {
	return func(ctx context.Context, l vm.Layout) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		defer watchSpace(ctx, s.Commands.StateDir, cancel)()
		var files []records.MovedDisk
		for _, d := range spec.Disks {
			files = append(files, records.MovedDisk{Name: d.Name, Path: l.Disk(d, false).Path, Format: vm.FormatRaw})
		}
		if err := s.fillDisks(ctx, one, files, work, tell); err != nil {
			return because(ctx, err)
		}
		return nil
	}
}

// minTargetRate is the slowest assumed rate, in bytes per second, at which guest memory is read
// from a backup target. It determines the start timeout.
const slowest = 4 << 20

// ResumeFromMemory starts a guest, just created with the snapshot's disks, from the snapshot's
// memory. target names the backup target that holds the snapshot, or is empty for a local snapshot.
// resumed is false if the memory was unusable and the guest booted.
func (s *Snapshots) GoOn(ctx context.Context, one snapshot.Snapshot, place string) (resumed bool, err error) {
	g, err := s.Commands.Own(one.VM)
	if err != nil {
		return false, err
	}
	plan := records.Restore{Snapshot: one.Key, Place: place, Name: one.Name, From: one.From(), Spec: g.Spec(), Memory: true}
	for _, d := range plan.Spec.Disks {
		file := g.Disk(d)
		plan.Disks = append(plan.Disks, records.MovedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
	}
	g.Op.Lock()
	err = (guest.Restoring{Guest: g}).From(ctx, plan)
	g.Op.Unlock()
	if err != nil {
		return false, err
	}
	bound := guest.StartBound
	if place != "" {
		bound += time.Duration(plan.Spec.Memory/slowest) * time.Second
	}
	if err := s.Commands.RunWithin(ctx, g, false, bound); err != nil {
		return false, err
	}
	m := g.Now().Machine
	return m != nil && m.Restored, nil
}
