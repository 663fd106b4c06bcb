package migration

import (
	"context"
	"os"
	"slices"
	"time"

	"vmctl/migrate"
	"vmctl/node/guest"
	"vmctl/node/replication/mirror"
	"vmctl/vm/specs"
)

// ReuseReplica reports whether an offline migration may skip the resync, because the destination's
// replica is already up to date. Only a destination on an older release without ledgers qualifies. With
// ledgers, a resync is cheap and also detects edits made outside vmctl. A damaged image is never copied.
func (j *migrationJob) ReuseReplica(ctx context.Context) bool {
	if damage, _ := j.guest.Images.ImageDamage(ctx); damage != "" { // CopyDisks reports an error
		return j.isReplicaCurrent(ctx)
	}
	info := j.Peers.Info(j.status.To)
	return !info.HasLedgers && !j.mayBeEdited() && j.isReplicaCurrent(ctx) && j.growReplica(ctx)
}

// CopyDisks copies the disk data that the destination lacks.
func (j *migrationJob) CopyDisks(ctx context.Context, progress func(migrate.DiskProgress)) error {
	if err := j.guest.RefuseIf(ctx, "copy", guest.DamagedImage); err != nil {
		return err
	}
	err := j.guest.Primary.ResyncStoppedGuest(ctx, func(now mirror.State) {
		fraction := 1.0
		if now.Total > now.SkippedHoleBytes {
			fraction = 1 - float64(now.Dirty)/float64(now.Total-now.SkippedHoleBytes)
		}
		progress(migrate.DiskProgress{Fraction: fraction, RemainingSeconds: now.ResyncTimeLeft(time.Now()).Seconds()})
	})
	if err != nil && ctx.Err() == nil {
		j.guest.Images.SuspectImages()
		if damage, _ := j.guest.Images.ImageDamage(ctx); damage != "" && j.isReplicaCurrent(ctx) { // TransferStopped fails over to the replica
			return nil
		}
	}
	return err
}

// TransferStopped makes the destination the guest's owner, unless the guest has been started.
func (j *migrationJob) TransferStopped(ctx context.Context) error {
	return j.guest.Switchover.TransferStoppedGuest(ctx)
}

// TakeBack takes the guest over from a destination that has failed.
func (j *migrationJob) TakeBack(ctx context.Context) error {
	return j.guest.Takeover.TakeOverIfStopped(ctx, "it has failed at the end of a migration")
}

// AllowStart lifts the block that an offline migration puts on starting the guest.
func (j *migrationJob) AllowStart() {
	j.guest.EndOfflineMigration()
}

// mayBeEdited reports whether a disk may have been changed since QEMU exited, as by fsck or
// guestfish. The replica lacks such writes, although it is not marked outdated. A file that the
// user supplied (path=) always counts as changed, because cp -p and mv replace a file without a
// newer mtime.
func (j *migrationJob) mayBeEdited() bool {
	exitInfo, exitErr := os.Stat(j.guest.Layout.ExitRecordPath())
	return slices.ContainsFunc(j.guest.Spec().Disks, func(d specs.Disk) bool {
		path := j.guest.DiskFile(d).Path
		info, err := os.Stat(path)
		return exitErr != nil || err != nil || path == d.Path || info.ModTime().After(exitInfo.ModTime())
	})
}

// isReplicaCurrent reports whether the destination has an up-to-date replica of the guest.
func (j *migrationJob) isReplicaCurrent(ctx context.Context) (current bool) {
	if j.guest.Spec().Protection.Level == specs.ProtectNone {
		return false
	}
	status, err := j.core.GuestStatus(ctx, j.guest.ID)
	return err == nil && len(status.Guests) > 0 && !status.Guests[0].Outdated
}

// growReplica enlarges the destination's replica of any disk that was resized while the guest was stopped. It
// reports whether the replica now has all of the guest's disks at their current sizes.
func (j *migrationJob) growReplica(ctx context.Context) bool {
	if info := j.Peers.Info(j.status.To); !info.GrowsReplicas {
		return true // the destination's release cannot enlarge replicas, so no resize was allowed
	}
	sizes, err := j.guest.Primary.DiskSizes(ctx)
	if err == nil {
		err = j.guest.Primary.GrowReplica(ctx, sizes)
	}
	if err != nil {
		j.guest.Log.Info("the replica does not have the guest's disks; all data is compared", "reason", err)
	}
	return err == nil
}

// detachReplica marks the destination's replica outdated after a failed migration of a stopped,
// unprotected guest, because that node is about to delete that replica. from is the migration's
// source.
func (m *Migrator) detachReplica(ctx context.Context, g *guest.Guest, from string) error {
	if from != m.Node || g.IsRunning() { // a running guest's replica is marked outdated when its disk mirrors stop
		return nil
	}
	return g.OutdatePeerReplica(ctx, m.core)
}
