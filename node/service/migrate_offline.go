package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/mirror"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// runOffline migrates a stopped guest without starting it. It copies the disk data that the
// destination lacks, then transfers ownership. Nothing on this node changes before the transfer.
func (j *migrationJob) runOffline(ctx context.Context, options api.MigrationOptions) error {
	j.status.Stopped = true
	j.enterPhase(migrate.Reservation)
	if err := j.reserveOffline(ctx, options.Protect); err != nil {
		return err
	}
	defer j.guest.Update(func(s *state.State) { s.MigratingOffline = false })
	err := j.confirmCapacity(ctx, options.Force)
	if err == nil {
		err = j.copyOffline(ctx, time.Duration(options.TimeoutSeconds*float64(time.Second)))
	}
	if err == nil {
		j.enterPhase(migrate.Commitment)
		err = j.guest.TransferStopped(ctx)
	}
	if err != nil && (j.guest.IsOwner() || j.guest.State().Removed) {
		return j.abort(err)
	}
	j.enterPhase(migrate.Activation)
	return j.awaitOwned(context.WithoutCancel(ctx))
}

// reserveOffline keeps the guest stopped during the migration and records the protection that it
// gets afterwards.
func (j *migrationJob) reserveOffline(ctx context.Context, protect bool) error {
	g := j.guest
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if err := g.WaitForExitHandling(ctx); err != nil {
		return err
	}
	now := g.State()
	if now.Removed {
		return j.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier migration is being finalized", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseIfDisksBusy("migrate", g); err != nil {
		return err
	}
	finalProtection := now.Record.Spec.Protection
	if protect {
		finalProtection = j.migrationSpec().Protection
	}
	stopped := false
	g.Update(func(s *state.State) {
		stopped = !s.IsRunning() && !s.MayBeStarting() && !s.ShouldRun() && !s.Removed
		s.MigratingOffline = stopped
	})
	if !stopped {
		return errStillStarting(g)
	}
	err := g.UpdateRecord(func(r *records.Guest) {
		r.Single, r.Move = false, j.record(finalProtection)
	})
	if err != nil {
		g.Update(func(s *state.State) { s.MigratingOffline = false })
	}
	return err
}

func errStillStarting(g *guest.Guest) error {
	return api.Errorf(api.Conflict, "migrate %s: it is due to start, but is not running yet", g.Name()).
		WithHint("Try again when it runs, or stop it first with `vmctl vm stop %s`.", g.Name())
}

// copyOffline copies the disk data that the destination lacks. It aborts if the guest is started,
// removed or taken over.
func (j *migrationJob) copyOffline(ctx context.Context, timeout time.Duration) error {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it was not copied within %v", timeout))
		defer cancel()
	}
	j.enterPhase(migrate.PreCopy)
	// With ledgers, a resync copies only what changed and verifies the seals of both copies, so it
	// is never skipped.
	if peerInfo, _ := j.Commands.Exchange.PeerInfo(); !peerInfo.Ledgers && !j.mayBeEdited() && j.isReplicaCurrent(ctx) && j.growPeer(ctx) {
		return nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		why := errors.New("it is being started")
		changed := func(s *state.State) bool {
			if !s.IsOwner() {
				why = errors.New("this node no longer owns it")
			}
			return s.Removed || !s.IsOwner() || s.ShouldRun()
		}
		if j.guest.Await(ctx, changed) == nil {
			cancel(why)
		}
	})()
	return j.guest.Primary.SyncOffline(ctx, func(now mirror.State) {
		if j.status.Progress = 1; now.Total > now.Skipped {
			j.status.Progress = 1 - float64(now.Dirty)/float64(now.Total-now.Skipped)
		}
		j.status.RemainingSeconds = now.Remaining(time.Now()).Seconds()
		j.progress(j.status)
	})
}

// mayBeEdited reports whether a disk may have been changed since QEMU ended, as by fsck or
// guestfish. The replica lacks such writes, although it is not marked outdated. A user's own
// file always counts, because cp -p and mv replace it without a newer mtime.
func (j *migrationJob) mayBeEdited() bool {
	exitInfo, exitErr := os.Stat(j.guest.Layout.Exit())
	return slices.ContainsFunc(j.guest.Spec().Disks, func(d vm.Disk) bool {
		path := j.guest.Disk(d).Path
		info, err := os.Stat(path)
		return exitErr != nil || err != nil || path == d.Path || info.ModTime().After(exitInfo.ModTime())
	})
}

// isReplicaCurrent reports whether the destination has an up-to-date replica of the guest.
func (j *migrationJob) isReplicaCurrent(ctx context.Context) (current bool) {
	if j.guest.Spec().Protection.Level == vm.ProtectNone {
		return false
	}
	err := j.Commands.Core.Inspect(ctx, func(c *ha.Core) {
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
		return true // a resize is refused with such a peer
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

// awaitOwned waits until the destination has taken the guest over.
func (j *migrationJob) awaitOwned(ctx context.Context) error {
	if j.draining {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout)
	defer cancel()
	peer := j.Commands.PeerClient()
	defer peer.Close()
	for {
		v, err := peer.VM(ctx, j.guest.Name())
		if err == nil && v.Owner == v.Node && v.Reason != reasonTakingOver {
			return nil
		}
		if j.guest.State().Removed {
			return j.errRemoved()
		}
		if task.Sleep(ctx, migrationProgressInterval/4); ctx.Err() != nil {
			return api.Errorf(api.Failed, "migrate %s: ownership was transferred to node %s, which does not answer", j.guest.Name(), j.status.To).
				WithHint("See `vmctl vm show %s`.", j.guest.Name())
		}
	}
}

// detachReplica stops relying on the peer's replica of a stopped, unprotected guest that stays on
// this node, because that replica is about to be deleted.
func (m *Migrator) detachReplica(ctx context.Context, g *guest.Guest, from string) error {
	if from != m.Commands.Node || g.IsRunning() { // a running guest detaches when its mirrors stop
		return nil
	}
	return errors.Join(g.Detach(ctx, m.Commands.Core), g.Primary.ClearSwitchover())
}

// checkDiskSpace returns why the disks of a guest without a replica do not fit on the destination,
// or "". It also sets diskBytes.
func (j *migrationJob) checkDiskSpace(ctx context.Context, free int64) string {
	if j.guest.Spec().Protection.Level != vm.ProtectNone {
		return ""
	}
	j.diskBytes = 0
	for _, d := range j.guest.Spec().Disks {
		file := j.guest.Disk(d)
		info, err := (disk.Tool{Path: j.Commands.Host.QEMUImg}).InfoWithFormat(ctx, file.Path, file.Format)
		if err != nil {
			return err.Error()
		}
		j.diskBytes += info.ActualSize
	}
	if j.diskBytes <= free {
		return ""
	}
	return fmt.Sprintf("its disks need %v, but node %s has only %v free", vm.Size(j.diskBytes), j.status.To, vm.Size(free))
}

// refuseIfMigratingOffline returns an error during an offline migration, when the guest's disks
// must not change.
func refuseIfMigratingOffline(verb string, g *guest.Guest) error {
	if !g.State().MigratingOffline {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: it is being migrated to the other node", verb, g.Name()).
		WithHint("Try again when the migration has finished, or cancel the running `vmctl migrate` first.")
}
