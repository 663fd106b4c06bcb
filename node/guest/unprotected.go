package guest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// releaseTimeout limits the steps of ReleaseReplica that hold the step lock.
const releaseTimeout = 3 * time.Second

// ErrDiskNotIntact means that the owner's disk may lack data that the replica has.
var ErrDiskNotIntact = errors.New("the replica may be the only intact copy")

// MayReleaseReplica reports whether this node owns an unprotected guest whose own disks have all of its data, as far as its
// state shows, and has not yet told the partner to delete its copy.
func MayReleaseReplica(now state.State) bool {
	record, local := now.Record(), now.LocalState()
	return record.Spec.Protection.Level == specs.ProtectNone && !record.NeedsNoReplica && now.IsOwner() && now.HasLease() && now.Protector() == nil &&
		local.DiskFailure == "" && now.DiskHealth() == state.DiskHealth{} && local.Prepared == 0 && !HasOperationInProgress(now)
}

// ReleaseReplica tells the partner to delete its copy of an unprotected guest. It does nothing while the guest is busy, and
// fails while one of its disks here is not intact, because that copy may then be the only one.
func (g *Guest) ReleaseReplica(ctx context.Context) error {
	if g.IsInUse(operation.All) {
		return nil
	}
	for _, d := range g.Spec().LocalDisks() {
		if err := g.checkIntact(ctx, d); err != nil {
			return fmt.Errorf("%w: disk %s: %w", ErrDiskNotIntact, d.Name, err)
		}
	}
	if !g.TryLockStep() {
		return nil
	}
	defer g.UnlockStep()
	if ctx.Err() != nil || !MayReleaseReplica(g.State()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	if err := g.OutdatePeerReplica(ctx, g.host.Core); err != nil { // or it would count as in sync when the protection returns
		return err
	}
	return g.UpdateOwnedRecord(func(r *records.Guest) { r.NeedsNoReplica = true })
}

// checkIntact returns an error unless the disk can be read and is not cut short. Unlike for a failover, any error counts.
func (g *Guest) checkIntact(ctx context.Context, d specs.Disk) error {
	probeCtx, cancel := context.WithTimeout(ctx, g.diskTimeout())
	defer cancel()
	file, least := g.DiskFile(d), int64(1)
	if disk.IsThinVolume(file.Path) {
		g.host.Pools.ProblemAt(probeCtx, file.Path) // activates the volume after a reboot
	}
	if file.Format == specs.FormatRaw {
		least = max(least, int64(d.Size))
	}
	info, err := disk.WithinDeadline(probeCtx, file.Path, func() (os.FileInfo, error) { return os.Stat(file.Path) })
	if err != nil {
		return err
	}
	if info.Mode().IsRegular() && !d.IsFirmwareOrTPM() && info.Size() < least {
		return fmt.Errorf("%s is cut short at %d bytes", file.Path, info.Size())
	}
	if err := disk.ProbeImage(probeCtx, file.Path, false); err != nil || file.Format != specs.FormatQcow2 {
		return err
	}
	return disk.QEMUImg{Path: g.host.Host.QEMUImg}.CheckQcow2(ctx, file.Path, int64(d.Size))
}
