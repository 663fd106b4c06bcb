package guest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// supervise runs the background tasks of a running guest until QEMU exits or ctx is done. If ctx
// ended because this node lost ownership, the guest is killed. If the agent is stopping, the guest
// keeps running.
func (g *Guest) attend(ctx context.Context, m *state.Machine) {
	began := time.Now()
	g.left = time.Time{} // any retained memory file and taps have been consumed
	m.Clock = g.clockOf(m)
	m.Connections.Store(g.connectionsOf(m, m.Open != nil))
	g.Change(func(s *state.State) { s.Machine, s.Plan, s.Failure, s.Starting = m, nil, "", false })
	g.sayKnown()
	g.host.Alarms.Set(alarmStart, g.Name(), false, "")
	run, cancel := context.WithCancel(ctx)
	var parts sync.WaitGroup
	parts.Go(func() {
		if g.awaitMemory(run, m) {
			g.Protect.Keep(run, m)
		}
	})
	parts.Go(func() { g.Protect.WatchRPO(run) })
	parts.Go(func() { g.Protect.KeepTried(run) })
	parts.Go(func() { g.followEvents(run, m) })
	parts.Go(func() { g.keepClock(run, m) })
	parts.Go(func() { keepHardware(run, g, m) })
	parts.Go(func() { keepTPM(run, g, m) })
	parts.Go(func() { watchSilence(run, g, m) })
	parts.Go(func() { g.watchConnections(run, m) })
	parts.Go(func() { g.settleTaking(run, m) })
	parts.Go(func() { g.reconcileLeaseRecord(run) })
	parts.Go(func() { g.Standby.Settled(run) })
	select {
	case <-m.Done():
	case <-ctx.Done():
		if errors.Is(context.Cause(ctx), errYielded) {
			m.KillNow()
			<-m.Done()
		}
	}
	cancel()
	parts.Wait()
	end, ended := m.Ended()
	m.Close()
	if ended {
		g.Protect.Ended(end)
	}
	g.Change(func(s *state.State) { s.Machine, s.Phase, s.Ending = nil, state.Unreplicated, ended })
	if ended {
		sweep(g)
		if !g.lostMemory(m) {
			g.afterEnd(ctx, m, end, time.Since(began))
		}
		g.Change(func(s *state.State) { s.Ending = false })
	}
}

// confirmAdoptedFailover reports a pending failover of an adopted guest to the lease core as
// complete. The agent that performed the failover may have died before that was stored.
func (g *Guest) settleTaking(ctx context.Context, m *state.Machine) {
	pending := func(s *state.State) bool { return s.Taking != nil && s.Taking.Epoch == m.Epoch }
	if !m.Adopted || g.Await(ctx, pending) != nil {
		return
	}
	g.Change(func(s *state.State) { s.Taking = nil })
	g.host.Core.Tell(ha.TakenOver{Guest: ha.GuestID(g.ID), Epoch: m.Epoch})
}

// handleExit decides what happens after QEMU has exited. Every exit is reported to the planner.
func (g *Guest) afterEnd(ctx context.Context, m *state.Machine, end vm.Exit, ran time.Duration) {
	var told scheduler.Event = scheduler.Ended{ID: ha.GuestID(g.ID)}
	defer func() { g.host.Planner.Tell(told) }()
	now := g.Now()
	name, record := now.Record.Spec.Name, g.host.Journal.Record
	switch {
	case !now.Mine():
		severity := events.Warning
		if now.Place.Left != nil { // a planned switchover
			severity = events.Info
		}
		record(severity, "guest-yielded", name, fmt.Sprintf("%s was stopped on this node, because %s owns it now", name, now.Owner))
		return
	case now.Handing:
		return
	case !now.Record.Run:
		record(events.Info, "guest-stopped", name, fmt.Sprintf("%s stopped: %s", name, end))
		return
	}
	if end.Reason == vm.ExitIsolated {
		reason := fmt.Sprintf("%s was stopped on this node because its lease ended (isolation: stop); it boots when it has a lease again", name)
		record(events.Warning, "guest-isolated", name, reason)
		g.Change(func(s *state.State) { s.Failure = reason })
		return
	}
	if a := g.attempt; a != nil && isFailure(end) && a.FailedBy(ran, scheduler.DefaultTiming()) {
		reason := fmt.Sprintf("it stopped %.1f s after its start: %s", ran.Seconds(), end)
		record(events.Alarm, "guest-failed", name, name+": "+reason)
		told = scheduler.Failed{ID: a.ID, How: a.How, Reason: reason}
		return
	}
	again, after, reason := vm.Decide(now.Record.Spec.Restart, now.Restarts, time.Now(), end.Reason)
	if again && end.Reason.Crashed() {
		from, err := (crashed{g}).goBack(ctx, m.Silent)
		if from != "" && err == nil {
			record(events.Warning, "guest-restart", name, fmt.Sprintf("%s stopped (%s) and goes on from its last %s", name, end, from))
			return
		}
		if err != nil {
			reason += fmt.Sprintf("; it boots, and does not go on from its last %s: %s", from, events.OneLine(err.Error()))
		}
	}
	if again {
		record(events.Warning, "guest-restart", name, fmt.Sprintf("%s stopped (%s) and starts again in %s: %s", name, end, after.Round(time.Millisecond), reason))
		g.Change(func(s *state.State) {
			s.Restarts = append(s.Restarts, time.Now())
			s.Hold = time.Now().Add(after)
		})
		return
	}
	severity := events.Alarm
	if end.Reason == vm.ExitShutdown {
		severity = events.Info
	}
	record(severity, "guest-ended", name, fmt.Sprintf("%s stopped (%s) and stays stopped: %s", name, end, reason))
	g.Change(func(s *state.State) { s.Failure = reason })
	if err := g.SetRun(context.WithoutCancel(ctx), false); err != nil {
		g.Log.Error("cannot store that the guest has stopped", "error", err)
	}
}

// isFailure reports whether the exit was unintended.
func isFailure(end vm.Exit) bool {
	switch end.Reason {
	case vm.ExitShutdown, vm.ExitStopped, vm.ExitRevoked:
		return false
	}
	return true
}

// stopConfirmTimeout is how long a stop waits for a second voter to acknowledge it.
const settleBound = 2 * time.Second

// SetRun stores whether the guest should run, both in the guest record and in the lease core, which
// propagates the setting to the other voters.
func (g *Guest) SetRun(ctx context.Context, run bool) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	before := g.Now()
	err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: run} })
	if err != nil {
		return err
	}
	if err := g.Write(func(r *records.Guest) { r.Run = run }); err != nil || run {
		return err
	}
	g.endStartAlarm() // a stopped guest is not expected to start
	if before.Record.Run == run {
		return nil
	}
	// Until a second voter knows of the stop, a failover would restart the guest. The stop remains
	// in effect even if no voter answers.
	known, cancel := context.WithTimeout(ctx, settleBound)
	defer cancel()
	if g.Await(known, func(s *state.State) bool { return s.Settled != before.Settled }) != nil {
		g.Log.Warn("neither the peer nor the witness has confirmed that the guest must stay stopped")
	}
	return nil
}
