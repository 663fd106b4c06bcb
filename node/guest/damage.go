package guest

import (
	"context"
	"fmt"
	"os"

	"vmctl/node/pool"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A change of a stopped guest's image is either the user's edit, which the replica must follow, or damage, from which the
// replica must be spared.

// ImageDamage describes the first image of a stopped, protected guest that is missing, or that has changed and is not intact. It
// returns "" for any other guest.
func (g *Guest) ImageDamage(ctx context.Context) string {
	return g.damageOf(ctx, g.Spec().LocalDisks())
}

func (g *Guest) damageOf(ctx context.Context, disks []specs.Disk) string {
	if now := g.State(); now.IsRunning() || now.PendingFailover() != nil || now.PendingRestore() != nil || !g.HasConfiguredProtection() {
		return ""
	}
	if edited, err := g.Primary.HasEditedImages(ctx); !edited && err == nil {
		return ""
	}
	for _, d := range disks {
		if err := g.checkIntact(ctx, d, 0); err != nil && ctx.Err() == nil { // an image grows to its spec's size only at the next start
			return fmt.Sprintf("disk %s: %v", d.Name, err)
		}
	}
	return ""
}

// DamagedImage applies while the replica of a stopped guest may be its only intact copy.
func DamagedImage(ctx context.Context, g *Guest, attempt string) error {
	return g.refuseIfDamaged(ctx, attempt, g.Spec().LocalDisks())
}

func (g *Guest) refuseIfDamaged(ctx context.Context, attempt string, disks []specs.Disk) error {
	damage := g.damageOf(ctx, disks)
	if damage == "" {
		return context.Cause(ctx)
	}
	refusal := g.refusal(attempt, "an image is not intact on node %s: %s", g.NodeName(), damage)
	if !g.isReplicaEligible(ctx) {
		return refusal.WithHint("Repair that image, or restore a snapshot or a backup.")
	}
	return refusal.WithHint("Repair that image, or move the guest to its replica with `vmctl migrate %s`.", g.Name())
}

// checkIntact returns an error unless the disk can be read and is not cut short: a raw image must have minSize, and
// the size of its last resync. Unlike for a failover, any error counts.
func (g *Guest) checkIntact(ctx context.Context, d specs.Disk, minSize int64) error {
	probeCtx, cancel := context.WithTimeout(ctx, g.diskTimeout())
	defer cancel()
	file, least := g.DiskFile(d), int64(1)
	if disk.IsThinVolume(file.Path) {
		g.host.Pools.ProblemAt(probeCtx, file.Path) // activates the volume after a reboot
	}
	info, err := disk.WithinDeadline(probeCtx, file.Path, func() (os.FileInfo, error) { return os.Stat(file.Path) })
	if err != nil {
		return err
	}
	if file.Format == specs.FormatRaw {
		const padding = 511 // QEMU rounds a file up to whole sectors
		least = max(least, minSize, g.Ledger().ReplicatedSize(d.Name)-padding)
	}
	if info.Mode().IsRegular() && !d.IsFirmwareOrTPM() && info.Size() < least {
		return fmt.Errorf("%s is cut short at %d bytes", file.Path, info.Size())
	}
	if err := disk.ProbeImage(probeCtx, file.Path, false); err != nil || file.Format != specs.FormatQcow2 {
		return err
	}
	return disk.QEMUImg{Path: g.host.Host.QEMUImg}.CheckQcow2(ctx, file.Path, int64(d.Size))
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
				return g.refusal(attempt, "%s may be an outdated copy, and would overwrite the replica", move.Path(old)).
					WithHint("First move the guest to its replica with `vmctl migrate %s`.", g.Name())
			}
		}
		return nil
	}
}
