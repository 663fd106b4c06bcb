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
// The disks are qcow2 overlays that read unwritten blocks from the NBD socket vm.Layout.Backing,
// where the caller must export each disk under its name. The guest is unprotected until streaming
// completes. With sameIdentity, the guest keeps the snapshot's UUID and MAC addresses, as in
// Recreate.
func (s *Snapshots) Ahead(ctx context.Context, one snapshot.Snapshot, shelf *snapshot.Shelf, name string, old, force bool) (v api.VM, err error) {
	if err := one.Whole(); err != nil {
		return v, err
	}
	free := false
	if old {
		if free, err = s.Commands.Free(ctx, one.VM); err != nil {
			return v, err
		}
	}
	dir, err := os.MkdirTemp(s.Commands.StateDir, clonePrefix)
	if err != nil {
		return v, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	spec, err := cloned(ctx, kept{Snapshot: one, shelf: shelf}, name, dir)
	if err != nil {
		return v, err
	}
	spec.Accel, spec.Protection = vm.AccelAuto, vm.Protection{Level: vm.ProtectNone}
	if spec.Restart.OnCrash == vm.CrashResume { // there are no checkpoints yet
		spec.Restart.OnCrash = ""
	}
	if old {
		spec.NICs, spec.CloudInit = one.Spec.NICs, one.Spec.CloudInit
	}
	if free {
		spec.UUID = one.VM
	}
	var thin []string
	for i, d := range spec.Disks {
		if d.Preallocate {
			thin = append(thin, d.Name)
		}
		spec.Disks[i].Format, spec.Disks[i].Preallocate = vm.FormatQcow2, false
	}
	v, err = s.Commands.Create(ctx, spec, force, func(ctx context.Context, l vm.Layout) error {
		for _, d := range spec.Disks {
			tool, path := disk.Tool{Path: s.Commands.Host.QEMUImg}, l.Disk(d, false).Path
			if err := tool.Base(ctx, path, l.Backing(), d.Name); err != nil {
				return err
			}
			holes, err := shelf.Holes(ctx, one.Key, d.Name)
			if err != nil {
				return err
			}
			var parts [][2]int64
			for _, hole := range holes {
				parts = append(parts, [2]int64{hole.Start, hole.End - hole.Start})
			}
			if err := tool.Empty(ctx, path, parts); err != nil { // the holes are then streamed like data
				s.Commands.Log.Info("a disk that is filled from a backup does not say what is empty", "disk", path, "reason", err)
			}
		}
		return nil
	})
	if old {
		v.Warnings = append(v.Warnings, notInUserFiles(one.Spec)...)
	}
	for _, name := range thin {
		v.Warnings = append(v.Warnings, fmt.Sprintf("the space of disk %s is not taken ahead any more", name))
	}
	return v, err
}
