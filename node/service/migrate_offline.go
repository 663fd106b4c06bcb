package service

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/snapshot/mirror"
	"vmctl/vm"
)

// ReuseReplica reports whether the destination's replica can be used without a resync. It always
// returns false if the peer keeps disk ledgers, which track written areas. A resync then copies
// only what changed, and also detects outside changes to either copy.
func (j *migrationJob) ReuseReplica(ctx context.Context) bool {
	peerInfo, _ := j.Commands.Exchange.PeerInfo()
	return !peerInfo.Ledgers && !j.mayBeEdited() && j.isReplicaCurrent(ctx) && j.growPeer(ctx)
}

// CopyDisks copies the disk data that the destination lacks.
func (j *migrationJob) CopyDisks(ctx context.Context, progress func(migrate.DiskProgress)) error {
	return j.guest.Primary.ResyncStoppedGuest(ctx, func(now mirror.State) {
		fraction := 1.0
		if now.Total > now.Skipped {
			fraction = 1 - float64(now.Dirty)/float64(now.Total-now.Skipped)
		}
		progress(migrate.DiskProgress{Fraction: fraction, RemainingSeconds: now.ResyncTimeLeft(time.Now()).Seconds()})
	})
}

// TransferStopped makes the destination the guest's owner, unless the guest has been started.
func (j *migrationJob) TransferStopped(ctx context.Context) error {
	return j.guest.TransferStoppedGuest(ctx)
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
	return slices.ContainsFunc(j.guest.Spec().Disks, func(d vm.Disk) bool {
		path := j.guest.DiskFile(d).Path
		info, err := os.Stat(path)
		return exitErr != nil || err != nil || path == d.Path || info.ModTime().After(exitInfo.ModTime())
	})
}

// isReplicaCurrent reports whether the destination has an up-to-date replica of the guest.
func (j *migrationJob) isReplicaCurrent(ctx context.Context) (current bool) {
	if j.guest.Spec().Protection.Level == vm.ProtectNone {
		return false
	}
	err := j.Commands.Core.WithCore(ctx, func(c *ha.LeaseCore) {
		for _, s := range c.Status().Guests {
			current = current || string(s.Guest) == j.guest.ID && !s.Outdated
		}
	})
	return err == nil && current
}

// growPeer applies the resizes that the peer missed while the guest was stopped. It reports whether
// the replica now has all of the guest's disks at their current sizes.
func (j *migrationJob) growPeer(ctx context.Context) bool {
	if peerInfo, _ := j.Commands.Exchange.PeerInfo(); !peerInfo.Grows {
		return true // a peer that cannot enlarge replicas has missed nothing, because resizes are refused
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

// detachReplica stops relying on the peer's replica of a stopped, unprotected guest that stays on
// this node, because that replica is about to be deleted.
func (m *Migrator) detachReplica(ctx context.Context, g *guest.Guest, from string) error {
	if from != m.Commands.Node || g.IsRunning() { // a running guest's replica is marked outdated when its disk mirrors stop
		return nil
	}
	return errors.Join(g.DetachReplica(ctx, m.Commands.Core), g.Primary.ClearSwitchoverRecord())
}

// refuseIfMigratingOffline returns an error during an offline migration, when the guest's disks
// must not change.
func refuseIfMigratingOffline(verb string, g *guest.Guest) error {
	if !g.State().MigratingOffline() {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: it is being migrated to the other node", verb, g.Name()).
		WithHint("Try again when the migration has finished, or cancel the running `vmctl migrate` first.")
}
