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

// alarmStart stands while a guest is to run, and does not start.
const alarmStart = "guest-failed"

// awaitWord waits, where a replica is open, until it is known what became of it:
// that this node owns the guest is told a moment before the takeover itself.
func awaitWord(ctx context.Context, g *state.Guest) error {
	return g.Await(ctx, func(s *state.State) bool { return s.Replica == nil || s.Taking != nil || s.Deadline != 0 })
}

// own is the owner's role: the guest is as the user wants it.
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
	defer g.endStartAlarm() // whether it starts is the next owner's business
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

// endStartAlarm ends the alarm that the guest does not start. An agent that ends
// leaves it to the next.
func (g *Guest) endStartAlarm() {
	if !g.host.Protect.Ends() {
		g.host.Alarms.Set(alarmStart, g.Name(), false, "")
	}
}

// bringUp waits until the guest shall and may run, and returns it running.
func (g *Guest) bringUp(ctx context.Context) (*state.Machine, error) {
	g.attempt = nil
	if !g.Standby.IsWaiting() { // else it is known what is here
		if m, err := g.adopt(ctx); m != nil || err != nil {
			return m, err
		}
	}
	g.Protect.EndedUnseen()
	if err := (Restoring{g}).finishInterrupted(); err != nil { // the next start tries again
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

// way is how the attempt has a guest that was taken over go on.
func (g *Guest) way() replication.Way {
	switch {
	case g.attempt == nil:
		return replication.Stay
	case g.attempt.How == scheduler.Resume:
		return replication.Resume
	}
	return replication.Boot
}

// waitAllowed waits for a lease, the planner's word, which becomes the attempt,
// and the end of a hold. A guest that was taken over and is not to run needs no
// word: its disks are taken.
func (g *Guest) waitAllowed(ctx context.Context) (taking *ha.TakeOver, err error) {
	for {
		now, changed := g.Watch()
		if taking = now.Taking; taking != nil && taking.Epoch != now.Epoch {
			taking = nil
		}
		if now.Arm != 0 { // no QEMU here that could run beyond a deadline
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
			wait = time.Second // a lease that runs out wakes nobody
		}
		timer := time.NewTimer(wait)
		if now.Dormant() && g.left.IsZero() {
			timer.Stop() // only a change of its state can start it
		}
		select {
		case <-changed:
		case <-timer.C:
			if time.Since(g.left) > leftBound { // also if nothing was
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

// begin makes an allowed start the attempt, unless it was withdrawn, or is not wanted
// any more. Who wants the guest stopped from now on waits for it.
func (g *Guest) begin(plan *scheduler.Start) (begun bool) {
	g.Change(func(s *state.State) {
		if begun = s.Plan == plan && s.Wanted() && !s.Copying; begun {
			s.Plan, g.attempt, s.Starting = nil, plan, true
		}
	})
	return begun
}

// keepWish makes the lease core's word about a guest that was taken over the
// record's: what the former owner's user asks for from now on, without knowing
// of this epoch, must not reach the guest here.
func (g *Guest) keepWish(taking ha.TakeOver) error {
	if g.Now().Record.Epoch >= taking.Epoch {
		return nil
	}
	if err := g.Write(func(r *records.Guest) { r.Run = taking.Run }); err != nil {
		return fmt.Errorf("take %s over: %w", g.Name(), err)
	}
	return nil
}

// boot starts the guest from its disks. Writes that the peer does not see are
// allowed only once its replica is durably outdated.
func (g *Guest) boot(ctx context.Context) (*state.Machine, error) {
	name := g.Name()
	// One of the level none, too: while no other voter has heard of the level, the
	// peer may take the guest over. Otherwise the answer comes at once.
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

// failed notes why the guest does not run. The planner says when it is tried
// again; what was no attempt of its is held back here.
func (g *Guest) failed(err error) {
	attempt, name := g.attempt, g.Name()
	switch {
	case attempt != nil && errors.Is(err, run.ErrUnleased):
		g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && (errors.Is(err, vm.ErrLacks) || attempt.How == scheduler.Resume && errors.Is(err, syscall.ENOSPC)):
		// What the host lacks says nothing against the guest or its checkpoint: it is
		// waited for, and no attempt is counted.
		g.host.Alarms.Set(alarmStart, name, true, err.Error())
		g.Change(func(s *state.State) { s.Failure, s.Hold = err.Error(), time.Now().Add(time.Second) })
		g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && attempt.How == scheduler.Resume: // it is booted next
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
