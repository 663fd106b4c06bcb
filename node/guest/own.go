package guest

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
)

// alarmStart is raised while a guest should run but fails to start.
const alarmStart = "guest-failed"

// waitForFailoverState waits until the outcome for an open replica is known. The lease core reports
// ownership shortly before it reports the failover.
func awaitWord(ctx context.Context, g *state.Guest) error {
	return g.Await(ctx, func(s *state.State) bool { return s.Replica == nil || s.Taking != nil || s.Deadline != 0 })
}

// runAsOwner is the role of the node that owns the guest. It keeps the guest in the desired state.
func (g *Guest) own(ctx context.Context) {
	role, end := g.role(ctx, true)
	defer end()
	defer g.Standby.EndWaiting("this node owns the guest")
	if awaitWord(role, g.Guest) != nil {
		return
	}
	g.Standby.Owned()
	if err := g.RecordUserFiles(); err != nil {
		g.Log.Error("cannot record the files that were given with path=; the disks will not return to them after a migration", "error", err)
	}
	defer g.endStartAlarm() // starting the guest is now up to the next owner
	defer sweepLeft(g)
	for role.Err() == nil {
		m, err := g.bringUp(role)
		if err != nil {
			g.Change(func(s *state.State) { s.Starting = false })
			if role.Err() != nil || errors.Is(err, errYielded) {
				return
			}
			g.failed(err)
			continue
		}
		g.attend(role, m)
	}
}

// clearStartAlarm clears alarmStart, unless the agent is stopping. The next agent then inherits the
// alarm.
func (g *Guest) endStartAlarm() {
	if !g.host.Protect.Ends() {
		g.host.Alarms.Set(alarmStart, g.Name(), false, "")
	}
}

// bringUp waits until the guest should and may run, then adopts, resumes or boots it.
func (g *Guest) bringUp(ctx context.Context) (*state.Machine, error) {
	g.attempt = nil
	if !g.Standby.IsWaiting() { // a waiting standby means there is nothing to adopt
		if m, err := g.adopt(ctx); m != nil || err != nil {
			return m, err
		}
	}
	g.Protect.EndedUnseen()
	if err := (Restoring{g}).finishInterrupted(); err != nil { // the next start retries
		g.Log.Error("cannot finish a restore that was interrupted", "error", err)
	}
	g.sayKnown()
	g.Protect.Moves.Sweep()
	for {
		taking, err := g.waitAllowed(ctx)
		if err != nil {
			return nil, err
		}
		if taking != nil {
			if m, err := g.Standby.TakeUp(ctx, *taking, g.way()); m != nil || err != nil {
				return m, err
			}
		}
		if g.attempt != nil {
			g.Standby.EndWaiting("the guest is booted")
			return g.boot(ctx)
		}
	}
}

// resumeMode returns how the current start attempt continues the guest after a failover.
func (g *Guest) way() replication.Way {
	switch {
	case g.attempt == nil:
		return replication.Stay
	case g.attempt.How == scheduler.Resume:
		return replication.Resume
	}
	return replication.Boot
}

// waitForStartPermission waits for a lease, the end of any start delay, and a start from the
// planner, which becomes the current attempt. It returns the pending failover, if any. A
// failed-over guest that should stay stopped needs no start from the planner, because only its
// disks are activated.
func (g *Guest) waitAllowed(ctx context.Context) (taking *ha.TakeOver, err error) {
	for {
		now, changed := g.Watch()
		if taking = now.Taking; taking != nil && taking.Epoch != now.Epoch {
			taking = nil
		}
		if now.Arm != 0 { // no QEMU process here could outlive a deadline
			g.Armed(now.Arm)
			g.host.Core.Tell(ha.Armed{Guest: ha.GuestID(g.ID), Arm: now.Arm})
		}
		if taking != nil {
			if err := g.keepWish(*taking); err != nil {
				return nil, err
			}
		}
		wait := time.Until(now.Hold)
		switch {
		case !g.leased() || wait > 0 || g.host.Down() || now.Copying:
		case taking != nil && !now.Wanted():
			return taking, nil
		case now.Wanted() && now.Plan != nil && g.begin(now.Plan):
			return taking, nil
		}
		if wait <= 0 {
			wait = time.Second // poll: lease expiry does not signal a change
		}
		timer := time.NewTimer(wait)
		if now.Dormant() && g.left.IsZero() {
			timer.Stop() // only a state change can start the guest
		}
		select {
		case <-changed:
		case <-timer.C:
			if time.Since(g.left) > leftBound { // also true if nothing was retained
				sweepLeft(g)
			}
		case <-ctx.Done():
			timer.Stop()
			return nil, context.Cause(ctx)
		}
		timer.Stop()
	}
}

func (g *Guest) leased() bool {
	now := g.Now()
	return now.Leased()
}

// beginStart makes plan the current attempt and reports whether it did. It refuses if the plan was
// withdrawn, the guest should no longer run, or an offline migration is in progress. From now on a
// stop request waits for the start to finish.
func (g *Guest) begin(plan *scheduler.Start) (begun bool) {
	g.Change(func(s *state.State) {
		if begun = s.Plan == plan && s.Wanted() && !s.Copying; begun {
			s.Plan, g.attempt, s.Starting = nil, plan, true
		}
	})
	return begun
}

// storeDesiredState copies the lease core's desired state into the guest record after a failover,
// which moves the record to the new epoch. Later requests on the former owner, made without
// knowledge of this epoch, must not affect the guest here.
func (g *Guest) keepWish(taking ha.TakeOver) error {
	if g.Now().Record.Epoch >= taking.Epoch {
		return nil
	}
	if err := g.Write(func(r *records.Guest) { r.Run = taking.Run }); err != nil {
		return fmt.Errorf("take %s over: %w", g.Name(), err)
	}
	return nil
}

// boot starts the guest from its disks, or from a pending snapshot restore. The peer's replica is
// durably marked outdated first, because the guest's writes will not be replicated right away.
func (g *Guest) boot(ctx context.Context) (*state.Machine, error) {
	name := g.Name()
	// This also applies to protection level none: until another voter knows of that level, the peer
	// could still take the guest over. Once a voter knows, Detach returns immediately.
	if err := g.Detach(ctx, g.host.Core); err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}
	if m, err := (Restoring{g}).goOn(ctx); m != nil || err != nil {
		return m, err
	}
	now := g.Now()
	epoch := now.Epoch
	if err := g.WritePlace(func(p *records.Place) { p.Epoch, p.Left, p.Arriving = epoch, nil, nil }); err != nil {
		return nil, err
	}
	if err := g.startsRunning(); err != nil {
		return nil, err
	}
	m, err := g.host.Runner.Start(ctx, g.Guest, epoch, vm.Options{Replica: now.Place.Replica})
	if err != nil {
		return nil, err
	}
	g.host.Journal.Record(events.Info, "guest-started", name, fmt.Sprintf("%s started on this node, epoch %d", name, epoch))
	return m, nil
}

// handleStartError records why the guest is not running. The planner schedules the retry of its own
// attempts. Any other failure is delayed here.
func (g *Guest) failed(err error) {
	attempt, name := g.attempt, g.Name()
	switch {
	case attempt != nil && errors.Is(err, run.ErrUnleased):
		g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && (errors.Is(err, vm.ErrLacks) || attempt.How == scheduler.Resume && errors.Is(err, syscall.ENOSPC)):
		// A missing host resource is not the fault of the guest or its checkpoint. Wait for the
		// resource, and do not count the attempt.
		g.host.Alarms.Set(alarmStart, name, true, err.Error())
		g.Change(func(s *state.State) { s.Failure, s.Hold = err.Error(), time.Now().Add(time.Second) })
		g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && attempt.How == scheduler.Resume: // the planner falls back to a boot
		g.host.Planner.Tell(scheduler.Failed{ID: attempt.ID, How: attempt.How, Reason: err.Error()})
		return
	}
	g.host.Journal.Record(events.Warning, "start-failed", name, err.Error())
	g.host.Alarms.Set(alarmStart, name, true, err.Error())
	g.Change(func(s *state.State) {
		s.Failure = err.Error()
		if attempt == nil {
			s.Hold = time.Now().Add(5 * time.Second)
		}
	})
	if attempt != nil {
		g.host.Planner.Tell(scheduler.Failed{ID: attempt.ID, How: attempt.How, Reason: err.Error()})
	}
}
