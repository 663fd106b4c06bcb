package service

import (
	"context"
	"fmt"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// runPostCopy performs a post-copy migration. The destination receives the disks, resumes the guest
// at once and fetches its memory from this node. The guest depends on this node until all memory
// has arrived.
func (o *move) runAhead(ctx context.Context, options api.MigrationOptions) error {
	o.enter(migrate.Reservation)
	if err := o.reserveDisks(ctx, options.Protect); err != nil {
		return err
	}
	if err := o.secure(ctx, options.Force); err != nil {
		return o.stays(err)
	}
	if err := o.copyDisks(ctx, time.Duration(options.TimeoutSeconds*float64(time.Second))); err != nil {
		return o.stays(err)
	}
	moved, followed := context.WithoutCancel(ctx), o.guest.Standby.Ahead().Given()
	runs := make(chan error, 1)
	var stood, ran time.Time // resumedAt is written before the send on runs
	err := o.guest.HandOverAhead(ctx, func(phase migrate.Phase) {
		o.enter(phase)
		switch phase {
		case migrate.StopAndCopy:
			stood = time.Now()
		case migrate.Activation: // do not wait for the local QEMU to exit
			go func() {
				err := o.awaitRunning(moved)
				ran = time.Now()
				runs <- err
			}()
		}
	})
	switch {
	case o.course.Phase() == migrate.Activation:
	case o.guest.IsMine(), o.guest.Now().Gone:
		return o.stays(err)
	default: // ownership moved, but was not confirmed in time
		runs <- o.awaitRunning(moved)
	}
	if err != nil {
		o.guest.Log.Warn("the guest was moved, with a fault", "error", err)
	}
	if err := <-runs; err != nil {
		return err
	}
	if !ran.IsZero() && !o.said.Paused {
		o.said.DowntimeSeconds = ran.Sub(stood).Seconds()
	}
	o.enter(migrate.PostCopy)
	return o.awaitMemory(moved, followed)
}

// reserveDisks records the migration and enables disk replication, which makes the destination
// reserve space. A guest that has checkpoints keeps them until the switchover.
func (o *move) reserveDisks(ctx context.Context, keep bool) error {
	g := o.guest
	g.Op.Lock()
	defer g.Op.Unlock()
	now, full := g.Now(), o.protected()
	if now.Gone {
		return o.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier move is being ended", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseMoving("migrate", g); err != nil {
		return err
	}
	spec := now.Record.Spec
	back := spec.Protection
	if keep {
		back = full.Protection
	}
	if spec.Protection.Level == vm.ProtectNone {
		spec.Protection.Level = vm.ProtectRestart
		spec = spec.Defaults(o.Commands.Host)
	}
	return o.protectAs(ctx, g, func(r *records.Guest) {
		r.Spec, r.Single, r.Move = spec, false, o.record(back)
	}, spec.Protection.Level)
}

// copyDisks waits until the destination's copy of the disks is in sync.
func (o *move) copyDisks(ctx context.Context, bound time.Duration) error {
	if bound > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, bound, fmt.Errorf("its disks were not copied within %v", bound))
		defer cancel()
	}
	o.enter(migrate.PreCopy)
	heard := time.Now()
	for {
		now := o.guest.Now()
		if o.Commands.Core.PeerHeard() {
			heard = time.Now()
		}
		if err := o.fails(now, heard); err != nil {
			return err
		}
		if now.Phase == state.Synced && now.Protector != nil {
			o.said.Progress, o.said.RemainingSeconds = 1, 0
			return nil
		}
		view := replication.View(now, true)
		o.said.Progress, o.said.RemainingSeconds = view.Progress, view.RemainingSeconds
		o.tell(o.said)
		if task.Pause(ctx, moveLook); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
}

// awaitMemory waits until the destination has all of the guest's memory. bytesBefore is the amount
// served in earlier post-copy migrations.
func (o *move) awaitMemory(ctx context.Context, before int64) error {
	peer := o.Commands.PeerClient()
	defer peer.Close()
	count := func() { o.said.SentBytes = o.guest.Standby.Ahead().Given() - before }
	defer count()
	var failed, arrived time.Time // when the guest was first seen not running, and complete
	for ; ; task.Pause(ctx, moveLook) {
		v, err := peer.VM(ctx, o.guest.Name())
		runs := err == nil && v.Owner == v.Node && v.PID != 0
		switch {
		case o.guest.Now().Gone:
			return o.errRemoved()
		case !runs && failed.IsZero(): // a restarted agent may not know the guest yet
			failed = time.Now()
		case err != nil && time.Since(failed) > guest.StartBound:
			return api.Errorf(api.Unreachable, "migrate %s: it runs on node %s, which does not say whether its memory has arrived: %v", o.said.VM, o.said.To, err).
				WithHint("Keep this node up, and see `vmctl vm show %s`.", o.said.VM)
		case err == nil && !runs && time.Since(failed) > moveSilence:
			return api.Errorf(api.Failed, "migrate %s: it has stopped on node %s before all of its memory was there", o.said.VM, o.said.To).
				WithHint("See `vmctl events --vm %s`.", o.said.VM)
		case !runs:
		case v.Arriving == nil && !o.guest.Standby.Ahead().Gives():
			return nil
		case v.Arriving == nil && arrived.IsZero():
			arrived = time.Now()
		case v.Arriving == nil && time.Since(arrived) > moveAsk:
			return api.Errorf(api.Failed, "migrate %s: it runs on node %s, but has not taken all of its memory from here", o.said.VM, o.said.To).
				WithHint("See `vmctl events --vm %s`.", o.said.VM)
		case v.Arriving != nil:
			failed, arrived = time.Time{}, time.Time{}
			o.said.MemoryProgress = v.Arriving.Progress
			count()
			o.tell(o.said)
		}
	}
}
