package snapshots

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/snapshot"
	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A disk that is restored in place does not change before the commit point. By then its patch has every block that it needs,
// verified and durable, so nothing that happens to the snapshot can leave the disk half restored.

// writePatches creates the patches, with the differences that the plan knows.
func writePatches(ctx context.Context, snap storedSnapshot, to diskPlan, onWritten func(n int)) error {
	for _, p := range to.plan.Patches {
		err := disk.QEMUImg{}.Create(ctx, disk.CreateOptions{Path: p.From, Format: specs.FormatRaw, Size: p.Size})
		if err != nil {
			return err
		}

		err = fillPatch(ctx, snap, p, to.known.chunks[p.Name].Ranges(p.Size), onWritten)
		if err != nil {
			return err
		}
	}
	return nil
}

// completePatches adds the rest of the final differences to the patches, and checks that the disks have room for them.
func completePatches(ctx context.Context, j *revertJob, to diskPlan, final ledger.ChunksByDisk) error {
	for _, p := range to.plan.Patches {
		chunks, isKnown := final[p.Name]
		if !isKnown || !disk.CanPatch(p.To, p.Size) {
			return changedMeanwhile(j.guest, fmt.Errorf("the changes of disk %s were not tracked", p.Name))
		}

		err := fillPatch(ctx, j.snap, p, chunks.Without(to.known.chunks[p.Name]).Ranges(p.Size), func(int) {})
		if err != nil {
			return err
		}
	}
	return to.checkRoomForPatches()
}

func (p diskPlan) checkRoomForPatches() error {
	for _, dir := range p.directories() {
		free, _, err := disk.FileSystemSpace(dir)
		if err != nil {
			return err
		}
		err = checkRoomForPatches(dir, free, p.plan.Patches)
		if err != nil {
			return err
		}
	}
	return nil
}

func fillPatch(ctx context.Context, snap storedSnapshot, p records.DiskPatch, ranges sparse.Ranges, onWritten func(n int)) error {
	if len(ranges) == 0 {
		return nil
	}
	file, err := disk.OpenWriter(ctx, p.From)
	if err != nil {
		return err
	}

	err = snap.store.RestoreDiskRanges(ctx, snap.Key, p.Name, ranges, snapshot.LimitRestoreTargetSize(file, p.Size), onWritten)
	return errors.Join(err, file.Close())
}

// checkRoomForPatches assumes that each block needs new space, as in a hole or a shared extent. Not even --force skips it,
// because a disk without that room would stay half restored until space is freed.
func checkRoomForPatches(dir string, free int64, patches []records.DiskPatch) error {
	var need int64
	for _, p := range patches {
		if !disk.OnSameFileSystem(dir, filepath.Dir(p.From)) {
			continue
		}
		allocated, err := disk.AllocatedBytes(p.From)
		if err != nil {
			return err
		}
		need += allocated
	}

	if free < need {
		return fmt.Errorf("%w: the restored blocks may need %v, and %v are free in %s", vm.ErrNoSpace, specs.Size(need), specs.Size(free), dir)
	}
	return nil
}
