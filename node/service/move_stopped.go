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
func (o *move) moveOff(ctx context.Context, options api.MigrationOptions) error {
	o.said.Stopped = true
	o.enter(migrate.Reservation)
	if err := o.keepOff(ctx, options.Protect); err != nil {
		return err
	}
	defer o.guest.Change(func(s *state.State) { s.Copying = false })
	err := o.secure(ctx, options.Force)
	if err == nil {
		err = o.copyOff(ctx, time.Duration(options.TimeoutSeconds*float64(time.Second)))
	}
	if err == nil {
		o.enter(migrate.Commitment)
		err = o.guest.GiveOff(ctx)
	}
	if err != nil && (o.guest.IsMine() || o.guest.Now().Gone) {
		return o.stays(err)
	}
	o.enter(migrate.Activation)
	return o.awaitOwned(context.WithoutCancel(ctx))
}

// reserveOffline keeps the guest stopped during the migration and records the protection that it
// gets afterwards.
func (o *move) keepOff(ctx context.Context, protect bool) error {
	g := o.guest
	g.Op.Lock()
	defer g.Op.Unlock()
	if err := g.AwaitSettled(ctx); err != nil {
		return err
	}
	now := g.Now()
	if now.Gone {
		return o.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier move is being ended", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseMoving("migrate", g); err != nil {
		return err
	}
	back := now.Record.Spec.Protection
	if protect {
		back = o.protected().Protection
	}
	off := false
	g.Change(func(s *state.State) {
		off = !s.Running() && !s.Rising() && !s.Wanted() && !s.Gone
		s.Copying = off
	})
	if !off {
		return errStarts(g)
	}
	err := g.Write(func(r *records.Guest) {
		r.Single, r.Move = false, o.record(back)
	})
	if err != nil {
		g.Change(func(s *state.State) { s.Copying = false })
	}
	return err
}

func errStarts(g *guest.Guest) error {
	return api.Errorf(api.Conflict, "migrate %s: it is to run, and does not run yet", g.Name()).
		WithHint("Try again when it runs, or stop it first with `vmctl vm stop %s`.", g.Name())
}

// copyOffline copies the disk data that the destination lacks. It aborts if the guest is started,
// removed or taken over.
func (o *move) copyOff(ctx context.Context, bound time.Duration) error {
	if bound > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, bound, fmt.Errorf("it was not copied within %v", bound))
		defer cancel()
	}
	o.enter(migrate.PreCopy)
	// With ledgers, a resync copies only what changed and verifies the seals of both copies, so it
	// is never skipped.
	if said, _ := o.Commands.Exchange.Said(); !said.Ledgers && !o.mayBeEdited() && o.hasAll(ctx) && o.growPeer(ctx) {
		return nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		why := errors.New("it is being started")
		changed := func(s *state.State) bool {
			if !s.Mine() {
				why = errors.New("it was taken over")
			}
			return s.Gone || !s.Mine() || s.Wanted()
		}
		if o.guest.Await(ctx, changed) == nil {
			cancel(why)
		}
	})()
	return o.guest.Protect.CopyOff(ctx, func(now mirror.State) {
		if o.said.Progress = 1; now.Total > now.Skipped {
			o.said.Progress = 1 - float64(now.Dirty)/float64(now.Total-now.Skipped)
		}
		o.said.RemainingSeconds = now.Remaining(time.Now()).Seconds()
		o.tell(o.said)
	})
}

// mayBeEdited reports whether a disk may have been changed since QEMU ended, as by fsck or
// guestfish. The replica lacks such writes, although it is not marked outdated. A user's own
// file always counts, because cp -p and mv replace it without a newer mtime.
func (o *move) mayBeEdited() bool {
	ended, unknown := os.Stat(o.guest.Layout.Exit())
	return slices.ContainsFunc(o.guest.Spec().Disks, func(d vm.Disk) bool {
		path := o.guest.Disk(d).Path
		info, err := os.Stat(path)
		return unknown != nil || err != nil || path == d.Path || info.ModTime().After(ended.ModTime())
	})
}

// isReplicaCurrent reports whether the destination has an up-to-date replica of the guest.
func (o *move) hasAll(ctx context.Context) (all bool) {
	if o.guest.Spec().Protection.Level == vm.ProtectNone {
		return false
	}
	err := o.Commands.Core.Inspect(ctx, func(c *ha.Core) {
		for _, s := range c.Status().Guests {
			all = all || string(s.Guest) == o.guest.ID && !s.Outdated
		}
	})
	return err == nil && all
}

// growPeer applies the resizes that the peer missed while the guest was stopped. It reports whether
// the replica now has all of the guest's disks at their current sizes.
func (o *move) growPeer(ctx context.Context) bool {
	if said, _ := o.Commands.Exchange.Said(); !said.Grows {
		return true // a resize is refused with such a peer
	}
	sizes, err := o.guest.Protect.Sizes(ctx)
	if err == nil {
		err = o.guest.Protect.GrowPeers(ctx, sizes)
	}
	if err != nil {
		o.guest.Log.Info("the replica does not have the guest's disks; all data is compared", "reason", err)
	}
	return err == nil
}

// awaitOwned waits until the destination has taken the guest over.
func (o *move) awaitOwned(ctx context.Context) error {
	if o.away {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartBound)
	defer cancel()
	peer := o.Commands.PeerClient()
	defer peer.Close()
	for {
		v, err := peer.VM(ctx, o.guest.Name())
		if err == nil && v.Owner == v.Node && v.Reason != reasonTakingOver {
			return nil
		}
		if o.guest.Now().Gone {
			return o.errRemoved()
		}
		if task.Pause(ctx, moveLook/4); ctx.Err() != nil {
			return api.Errorf(api.Failed, "migrate %s: it was given to node %s, which does not answer", o.guest.Name(), o.said.To).
				WithHint("See `vmctl vm show %s`.", o.guest.Name())
		}
	}
}

// detachReplica stops relying on the peer's replica of a stopped, unprotected guest that stays on
// this node, because that replica is about to be deleted.
func (m *Migration) unneeded(ctx context.Context, g *guest.Guest, from string) error {
	if from != m.Commands.Node || g.IsRunning() { // a running guest detaches when its mirrors stop
		return nil
	}
	return errors.Join(g.Detach(ctx, m.Commands.Core), g.Protect.Stays())
}

// checkDiskSpace returns why the disks of a guest without a replica do not fit on the destination,
// or "". It also sets diskBytes.
func (o *move) room(ctx context.Context, free int64) string {
	if o.guest.Spec().Protection.Level != vm.ProtectNone {
		return ""
	}
	o.takes = 0
	for _, d := range o.guest.Spec().Disks {
		file := o.guest.Disk(d)
		info, err := (disk.Tool{Path: o.Commands.Host.QEMUImg}).InfoOf(ctx, file.Path, file.Format)
		if err != nil {
			return err.Error()
		}
		o.takes += info.ActualSize
	}
	if o.takes <= free {
		return ""
	}
	return fmt.Sprintf("its disks take %v, but node %s has only %v free", vm.Size(o.takes), o.said.To, vm.Size(free))
}

// refuseIfMigratingOffline returns an error during an offline migration, when the guest's disks
// must not change.
func refuseCopying(verb string, g *guest.Guest) error {
	if !g.Now().Copying {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: it is being moved to the other node", verb, g.Name()).
		WithHint("Try again when it is there, or end the `vmctl migrate` that moves it first.")
}
