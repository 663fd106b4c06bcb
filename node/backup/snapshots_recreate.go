package backup

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm"
)

// RecreateDeletedGuest restores a deleted guest from a local snapshot under name, with its UUID and MAC
// addresses. The guest resumes from the snapshot's memory, or stays stopped if there is none. The
// old UUID cannot be reused until the peer and the witness have acknowledged the deletion. If they
// have not, the guest gets a new UUID and boots instead of resuming.
func (s *SnapshotManager) RecreateDeletedGuest(ctx context.Context, snapshotID, name string, options api.RestoreOptions, progress func(api.SnapshotProgress)) (work api.SnapshotProgress, err error) {
	snap, err := s.findLocalByID(ctx, snapshotID)
	if err != nil {
		return work, err
	}
	uuidFree, err := s.topology.AwaitUUIDFree(ctx, snap.VM)
	if err != nil {
		return work, err
	}
	v, err := s.createGuest(ctx, snap, name, options.Force, func(spec *vm.Spec) {
		spec.Devices, spec.Template = snap.Spec.Devices, snap.Spec.Template
		if spec.NICs, spec.CloudInit = snap.Spec.NICs, snap.Spec.CloudInit; uuidFree {
			spec.UUID = snap.VM
		}
	}, &work, progress)
	if err != nil {
		return work, snapshotError("restore "+name, err)
	}
	s.Journal.Record(events.Info, "guest-revived", v.Name, fmt.Sprintf("%s was recreated with its state as of %s", v.Name, snap.Time.Local().Format("2006-01-02 15:04:05")))
	work.Warnings = append(work.Warnings, v.Warnings...)
	work.Warnings = append(work.Warnings, userFileWarnings(snap.Spec)...)
	if !uuidFree {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the other node or the witness has not yet acknowledged the removal of %s, so it has a new UUID and its memory is not used", name))
	}
	if snap.Memory && !options.NoMemory {
		work.Phase = api.SnapshotStarting
		progress(work)
		if !uuidFree {
			_, err = s.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: options.Force})
		} else {
			if work.Resumed, err = s.ResumeFromMemory(ctx, snap.Snapshot, ""); err == nil && !work.Resumed {
				work.Warnings = append(work.Warnings, fmt.Sprintf("%s has booted, because its saved memory cannot be used here: `vmctl events` shows why", name))
			}
		}
	}
	if err != nil {
		return work, notStartedError(v.Name, err)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// CreateRestoreTestGuest creates a guest for a restore test from a local snapshot. The guest has a
// new identity and no NICs, and is never failed over or restarted.
func (s *SnapshotManager) CreateRestoreTestGuest(ctx context.Context, snapshotID, guestName string, skipAdmission bool,
	progress func(api.SnapshotProgress)) (guestID string, err error) {
	snap, err := s.findLocalByID(ctx, snapshotID)
	if err != nil {
		return "", err
	}
	var work api.SnapshotProgress
	v, err := s.createGuest(ctx, snap, guestName, skipAdmission, func(spec *vm.Spec) {
		spec.UUID = markAsTestUUID(uuid.New()).String()
		spec.Labels = nil // a selector must not match the test guest
		spec.NICs, spec.CPUs, spec.Autostart, spec.Recovery = nil, 1, false, vm.Recovery{}
		spec.Protection, spec.Restart = vm.Protection{Level: vm.ProtectNone}, vm.Restart{Policy: vm.RestartNever}
	}, &work, progress)
	return v.UUID, err
}

func (s *SnapshotManager) findLocalByID(ctx context.Context, id string) (storedSnapshot, error) {
	_, all, err := s.listLocal(ctx)
	if err != nil {
		return storedSnapshot{}, err
	}
	for _, k := range all {
		if k.ID == id {
			return k, k.CheckDisksMatchSpec()
		}
	}
	return storedSnapshot{}, api.Errorf(api.NotFound, "there is no snapshot %s on this node", id)
}

// createGuest creates a guest with the snapshot's disks. adjust makes the final changes to its
// spec.
func (s *SnapshotManager) createGuest(ctx context.Context, snap storedSnapshot, name string, force bool, adjust func(*vm.Spec), work *api.SnapshotProgress, progress func(api.SnapshotProgress)) (v api.VM, err error) {
	*work = api.SnapshotProgress{VM: name, Snapshot: snap.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(s.StateDir, "clone-")
	if err != nil {
		return v, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloneSpec(ctx, snap, name, dir)
	if err != nil {
		return v, err
	}
	spec.Accel = vm.AccelAuto
	adjust(&spec)
	return s.creator.CreateGuestFromExactSpec(ctx, spec, force, s.diskWriter(snap, spec, work, progress))
}

// diskWriter returns a function that writes the snapshot's disks to a new guest. The function fails
// if free space falls below the reserve for the other guests.
func (s *SnapshotManager) diskWriter(snap storedSnapshot, spec vm.Spec, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) func(context.Context, vm.Layout) error {
	return func(ctx context.Context, l vm.Layout) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		defer watchSpace(ctx, s.StateDir, cancel)()
		var files []records.RelocatedDisk
		for _, d := range spec.Disks {
			files = append(files, records.RelocatedDisk{Name: d.Name, Path: l.DiskFile(d, false).Path, Format: vm.FormatRaw})
		}
		if err := s.fillDisks(ctx, snap, files, work, progress); err != nil {
			return causeOr(ctx, err)
		}
		return nil
	}
}

// minTargetRate is the slowest assumed rate, in bytes per second, at which guest memory is read
// from a backup target. It determines the start timeout.
const minTargetRate = 4 << 20

// ResumeFromMemory starts a guest, just created with the snapshot's disks, from the snapshot's
// memory. target names the backup target that holds the snapshot, or is empty for a local snapshot.
// resumed is false if the memory was unusable and the guest booted.
func (s *SnapshotManager) ResumeFromMemory(ctx context.Context, snap snapshot.Snapshot, target string) (resumed bool, err error) {
	g, err := s.OwnedGuest(snap.VM)
	if err != nil {
		return false, err
	}
	plan := records.PendingRestore{Snapshot: snap.Key, Target: target, Name: snap.Name, From: snap.SelfAndAncestorIDs(), Spec: g.Spec(), Memory: true}
	for _, d := range plan.Spec.Disks {
		file := g.DiskFile(d)
		plan.Disks = append(plan.Disks, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
	}
	g.BeginOperation()
	err = (guest.SnapshotRestorer{Guest: g}).Restore(ctx, plan)
	g.EndOperation()
	if err != nil {
		return false, err
	}
	timeout := guest.StartTimeout
	if target != "" {
		timeout += time.Duration(plan.Spec.Memory/minTargetRate) * time.Second
	}
	if err := s.power.StartGuestWithin(ctx, g, false, timeout); err != nil {
		return false, err
	}
	m := g.State().Machine()
	return m != nil && m.RestoredFromSnapshot, nil
}
