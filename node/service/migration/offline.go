package migration

import (
	"context"
	"time"

	"vmctl/migrate"
	"vmctl/node/guest"
	"vmctl/node/replication/mirror"
	"vmctl/vm/specs"
)

// ReuseReplica reports whether an offline migration skips the resync, because a damaged image is never copied. Otherwise
// a resync is cheap, and also detects edits made outside vmctl.
func (j *migrationJob) ReuseReplica(ctx context.Context) bool {
	damage, _ := j.guest.Images.ImageDamage(ctx) // CopyDisks reports an error
	return damage != "" && j.isReplicaCurrent(ctx)
}

// CopyDisks copies the disk data that the destination lacks.
func (j *migrationJob) CopyDisks(ctx context.Context, progress func(migrate.DiskProgress)) error {
	if err := j.guest.RefuseIf(ctx, "copy", guest.DamagedImage); err != nil {
		return err
	}

	mustVerify := !j.maySkipVerification(j.guest, move{isForced: j.options.Force, isUrgent: j.isUrgent})
	err := j.guest.Primary.ResyncAndVerifyStoppedGuest(ctx, mustVerify, func(now mirror.State) {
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

// isReplicaCurrent reports whether the destination has an up-to-date replica of the guest.
func (j *migrationJob) isReplicaCurrent(ctx context.Context) (current bool) {
	if j.guest.Spec().Protection.Level == specs.ProtectNone {
		return false
	}
	status, err := j.core.GuestStatus(ctx, j.guest.ID)
	return err == nil && len(status.Guests) > 0 && !status.Guests[0].Outdated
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
