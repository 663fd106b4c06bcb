package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/node/pool"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A change of a stopped guest's image is either the user's edit, which the replica must follow, or damage, from which the
// replica must be spared.

// ImageDamage describes the first damaged image of a stopped, protected guest, and returns "" for any other guest. After an error,
// neither the images nor the replica may prevail, because a change could be either an edit or damage.
func (g *Guest) ImageDamage(ctx context.Context) (string, error) {
	return g.damageOf(ctx, g.Spec().LocalDisks())
}

func (g *Guest) damageOf(ctx context.Context, disks []specs.Disk) (string, error) {
	if now := g.State(); now.IsRunning() || now.PendingFailover() != nil || now.PendingRestore() != nil || !g.HasConfiguredProtection() {
		return "", nil
	}
	if failure := g.State().LocalState().DiskFailure; failure != "" && g.isReplicaEligible(ctx) {
		return failure, nil
	}
	g.StoreReplicatedSizes(ctx)
	for _, d := range disks {
		err := g.checkLength(ctx, d, 0) // an image grows to its spec's size only at the next start
		if token, _ := g.intactImages.Load(d.Name); err == nil && (token == suspect || !g.Ledger().IsUndisturbed(d.Name)) {
			err = g.checkMetadata(ctx, d)
		}
		switch {
		case ctx.Err() != nil:
			return "", context.Cause(ctx)
		case errors.Is(err, disk.ErrDamaged) || disk.IsStorageFailure(err):
			return cmp.Or(g.unreachableDisk(ctx, d), fmt.Sprintf("disk %s: %v", d.Name, err)), nil
		case err != nil:
			return "", fmt.Errorf("examine disk %s: %w", d.Name, err)
		}
	}
	return "", nil
}

// unreachableDisk describes the first of the disks whose storage is locked or away, or returns "". Its image is probably
// intact, so nobody must be told to give it up.
func (g *Guest) unreachableDisk(ctx context.Context, disks ...specs.Disk) string {
	for _, d := range disks {
		if problem := g.host.Pools.Unreachable(ctx, g.DiskFile(d).Path); problem != "" {
			return fmt.Sprintf("disk %s: %s; unlock, mount or repair that storage", d.Name, problem)
		}
	}
	return ""
}

// suspect stands in Guest.intactImages for an image that must be checked although nothing has written to it.
const suspect = "suspect"

// SuspectImages follows a failure to open the guest's images. A drive can damage them without changing their fingerprints.
func (g *Guest) SuspectImages() {
	for _, d := range g.Spec().LocalDisks() {
		g.intactImages.Store(d.Name, suspect)
	}
}

// RefuseIfInternalSnapshots fails if a disk's image holds more than a copy of its content would.
func (g *Guest) RefuseIfInternalSnapshots(ctx context.Context, attempt string, d specs.Disk) error {
	if g.DiskFile(d).Format != specs.FormatQcow2 {
		return nil
	}
	info, err := g.host.runner.InspectDisk(ctx, g.Guest, d)
	if !info.HasSnapshots {
		return err
	}
	return refuse(g.Guest, attempt, "%s has internal snapshots, which the copy would lack", g.DiskFile(d).Path).
		WithHint("Save them with `qemu-img convert -l`, and repeat the command with --force.")
}

// DamagedImage applies while the replica of a stopped guest may be its only intact copy.
func DamagedImage(ctx context.Context, g *Guest, attempt string) error {
	return g.RefuseIfDamaged(ctx, attempt, g.Spec().LocalDisks())
}

// RefuseIfDamaged is like DamagedImage for some of the guest's disks.
func (g *Guest) RefuseIfDamaged(ctx context.Context, attempt string, disks []specs.Disk) error {
	damage, err := g.damageOf(ctx, disks)
	if damage == "" {
		return err
	}
	if unreachable := g.unreachableDisk(ctx, disks...); unreachable != "" {
		refusal := refuse(g.Guest, attempt, "node %s cannot reach %s", g.NodeName(), unreachable)
		if !g.isReplicaEligible(ctx) {
			return refusal
		}
		return refusal.WithHint("Or move the guest to its replica with `vmctl migrate %s`.", g.Name())
	}
	refusal := refuse(g.Guest, attempt, "an image is not intact on node %s: %s", g.NodeName(), damage)
	if !g.isReplicaEligible(ctx) {
		return refusal.WithHint("Repair that image, or restore a snapshot or a backup. To use it as it is, run `vmctl vm set %s --protection none`.", g.Name())
	}
	return refusal.WithHint("Repair that image, or move the guest to its replica with `vmctl migrate %s`.", g.Name())
}

// checkIntact returns an error unless the disk can be read and is not cut short. Unlike for a failover, any error counts.
func (g *Guest) checkIntact(ctx context.Context, d specs.Disk) error {
	minSize := int64(1)
	if d.IsFirmwareOrTPM() {
		minSize = 0
	} else if g.DiskFile(d).Format == specs.FormatRaw {
		minSize = max(minSize, int64(d.Size))
	}
	if err := g.checkLength(ctx, d, minSize); err != nil {
		return err
	}
	probeCtx, cancel := context.WithTimeout(ctx, g.diskTimeout())
	defer cancel()
	if err := disk.ProbeImage(probeCtx, g.DiskFile(d).Path, false); err != nil {
		return err
	}
	return g.checkMetadata(ctx, d)
}

// checkLength fails unless an image file has minSize and, if it is raw, the size of its last resync.
func (g *Guest) checkLength(ctx context.Context, d specs.Disk, minSize int64) error {
	ctx, cancel := context.WithTimeout(ctx, g.diskTimeout())
	defer cancel()
	file := g.DiskFile(d)
	stat := func() (os.FileInfo, error) { return os.Stat(file.Path) }
	info, err := disk.WithinDeadline(ctx, file.Path, stat)
	if err != nil && disk.IsThinVolume(file.Path) {
		g.host.Pools.ProblemAt(ctx, file.Path) // activates the volume after a reboot
		info, err = disk.WithinDeadline(ctx, file.Path, stat)
	}
	if err != nil || !info.Mode().IsRegular() {
		return err
	}
	if file.Format == specs.FormatRaw {
		const padding = 511 // QEMU rounds a file up to whole sectors
		minSize = max(minSize, g.ReplicatedSize(d)-padding)
	}
	if info.Size() < minSize {
		return fmt.Errorf("%w: %s is cut short at %d bytes", disk.ErrDamaged, file.Path, info.Size())
	}
	return nil
}

// checkMetadata reads all tables of a qcow2 image, unless it has found the same content intact before.
func (g *Guest) checkMetadata(ctx context.Context, d specs.Disk) error {
	file := g.DiskFile(d)
	if file.Format != specs.FormatQcow2 {
		return nil
	}
	if err := g.host.runner.CheckDiskBackingFilesAllowed(g.Guest, d); err != nil {
		return err
	}
	if path := g.ShortenedReferencedFile(d); path != "" {
		return fmt.Errorf("%w: %s is cut short", disk.ErrDamaged, path)
	}
	token := g.DiskFileChangeToken(d)
	if intact, _ := g.intactImages.Load(d.Name); token != "" && intact == token {
		return nil
	}
	used, _ := disk.AllocatedBytes(file.Path) // a spec need not have a size
	err := vm.QEMUImgFor(g.host.Host, g.Layout).CheckQcow2(ctx, file.Path, max(used, int64(d.Size)))
	if err == nil {
		g.intactImages.Store(d.Name, token)
	}
	return err
}

// CopiedByMove returns a Conflict that applies if a pool's new path may hold an outdated copy of an image, which would count as an
// edit, and so overwrite an in-sync replica.
func CopiedByMove(move pool.Move) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		if !g.IsOwner() || !g.HasConfiguredProtection() || g.State().PendingFailover() != nil || !g.isReplicaEligible(ctx) {
			return nil
		}
		for _, d := range g.Spec().LocalDisks() {
			if old := g.DiskFile(d).Path; move.Path(old) != old && !g.Ledger().IsImageAt(d.Name, move.Path(old)) {
				return refuse(g.Guest, attempt, "%s may be an outdated copy, and would overwrite the replica", move.Path(old)).
					WithHint("First move the guest to its replica with `vmctl migrate %s`.", g.Name())
			}
		}
		return nil
	}
}

// StreamedDuringMove returns a Conflict that applies if a pool's new path may hold a copy of an image that an instant restore was writing to.
// Such a copy has the backup as its backing file, because the header is copied first and rewritten last.
func StreamedDuringMove(move pool.Move) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		if Streaming(ctx, g, attempt) != nil {
			return refuse(g.Guest, attempt, "its disks are still being streamed from a backup").
				WithHint("Keep the original pool at %s until they are complete, or remove the guest.", move.From)
		}
		ctx, cancel := context.WithTimeout(ctx, g.diskTimeout())
		defer cancel()
		for _, d := range g.Spec().LocalDisks() {
			file := g.DiskFile(d)
			path := move.Path(file.Path)
			if !g.IsOwner() || file.Format != specs.FormatQcow2 || path == file.Path {
				continue
			}
			isIncomplete, err := disk.WithinDeadline(ctx, path, func() (bool, error) { return disk.HasNBDBacking(path, g.Layout.InstantRestoreNBDSocket(), d.Name) })
			if err != nil && !errors.Is(err, os.ErrNotExist) {
				return fmt.Errorf("%s %s: %w", attempt, g.Name(), err)
			}
			if isIncomplete {
				return refuse(g.Guest, attempt, "%s is incomplete, because it was copied during an instant restore", path).
					WithHint("Copy it again from the original pool, or remove the guest and restore it again.")
			}
		}
		return nil
	}
}
