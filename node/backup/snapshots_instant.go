package backup

import (
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// CreateForInstantRestore creates a guest from a snapshot in any store without copying its disks.
// The disks are qcow2 overlays that read unwritten blocks from the NBD socket vm.Layout.InstantRestoreNBDSocket.
// The caller must export each disk there under its name. The guest is unprotected until all blocks
// have been streamed. With sameIdentity, the guest keeps the snapshot's UUID and MAC addresses, as
// in RecreateDeletedGuest.
func (s *SnapshotManager) CreateForInstantRestore(ctx context.Context, snap snapshot.Snapshot, store *snapshot.Store, guestName string, sameIdentity, skipAdmission bool) (v api.VM, err error) {
	if err := snap.CheckDisksMatchSpec(); err != nil {
		return v, err
	}
	uuidFree := false
	if sameIdentity {
		if uuidFree, err = s.topology.AwaitUUIDFree(ctx, snap.VM); err != nil {
			return v, err
		}
	}
	dir, err := os.MkdirTemp(s.StateDir, clonePrefix)
	if err != nil {
		return v, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	spec, err := cloneSpec(ctx, storedSnapshot{Snapshot: snap, store: store}, guestName, dir)
	if err != nil {
		return v, err
	}
	spec.Accel, spec.Protection = vm.AccelAuto, vm.Protection{Level: vm.ProtectNone}
	if spec.Restart.OnCrash == vm.OnCrashResumeCheckpoint { // resuming after a crash needs checkpoints, which start only once the disks are complete
		spec.Restart.OnCrash = ""
	}
	var unfiltered []string
	if sameIdentity {
		spec.NICs, spec.CloudInit, spec.Devices = snap.Spec.NICs, snap.Spec.CloudInit, snap.Spec.Devices
	} else {
		spec, unfiltered = withCloneFilters(spec, nil)
	}
	if uuidFree {
		spec.UUID = snap.VM
	}
	var preallocated []string
	for i, d := range spec.Disks {
		if d.Preallocate {
			preallocated = append(preallocated, d.Name)
		}
		spec.Disks[i].Format, spec.Disks[i].Preallocate = vm.FormatQcow2, false
	}
	v, err = s.creator.CreateGuestFromExactSpec(ctx, spec, skipAdmission, func(ctx context.Context, l vm.Layout) error {
		for _, d := range spec.Disks {
			tool, path := disk.QEMUImg{Path: s.hardware.Host.QEMUImg}, l.DiskFile(d, false).Path
			if err := tool.SetNBDBacking(ctx, path, l.InstantRestoreNBDSocket(), d.Name); err != nil {
				return err
			}
			holes, err := store.DiskHoles(ctx, snap.Key, d.Name)
			if err != nil {
				return err
			}
			var ranges [][2]int64
			for _, hole := range holes {
				ranges = append(ranges, [2]int64{hole.Start, hole.End - hole.Start})
			}
			if err := tool.ZeroRanges(ctx, path, ranges); err != nil { // harmless: the holes are then streamed like data
				s.Log.Info("cannot mark the holes of a disk that is streamed from a backup", "disk", path, "reason", err)
			}
		}
		return nil
	})
	v.Warnings = append(v.Warnings, unfiltered...)
	if sameIdentity {
		v.Warnings = append(v.Warnings, userFileWarnings(snap.Spec)...)
	}
	for _, guestName := range preallocated {
		v.Warnings = append(v.Warnings, fmt.Sprintf("disk %s is no longer preallocated", guestName))
	}
	return v, err
}
