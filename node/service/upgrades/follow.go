package upgrades

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/task"
	"vmctl/node/upgrade"
	"vmctl/vm/wait"
)

const (
	alarmHalted = "upgrade-halted"

	tick = time.Second
	// idleInterval is how often a host that only waits asks the others, unless a record changes.
	idleInterval = 10 * time.Second
)

// Run begins this host's operation whenever the site has a plan, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	task.Every(ctx, tick, func() {
		f, err := s.stored()
		if err != nil || !hasWork(f) || s.hasOperation() {
			return
		}

		job := operation.Job{ID: f.Plan.ID, User: f.Plan.User}
		_ = s.Guests.DoOnHost(operation.WithJob(ctx, job), operation.Upgrade, func(_ context.Context, op *guest.HostOperation) error {
			if err := op.Store(operation.NoParams{}); err != nil { // the first step will fail likewise, and halt the plan
				s.Log.Warn("cannot store the upgrade", "error", err)
			}
			s.follow(ctx)
			return nil
		})
	})
}

// AddRecoverer says how the next agent continues. That is routine, because every upgrade replaces the agent.
func (s *Service) AddRecoverer(r guest.Recoverers) {
	guest.RegisterOnHost(r, operation.Upgrade, guest.HostRecoverer[operation.NoParams]{Recover: s.recoverUpgrade, IsRoutine: true})
}

func (s *Service) recoverUpgrade(ctx context.Context, _ operation.Stored[operation.NoParams]) (isCompleted bool, _ error) {
	s.follow(ctx)
	return true, ctx.Err()
}

func (s *Service) hasOperation() bool {
	list, err := s.Guests.HostOperations()
	return err != nil || list.Has(operation.OfKind(operation.Upgrade))
}

// follower holds what one agent remembers between its decisions. Its times are monotonic, unlike stored ones.
type follower struct {
	*Service
	waited, protected stopwatch
	silences          map[string]stopwatch
	hasAskedToReboot  bool
}

// stopwatch measures for how long a condition has held.
type stopwatch struct{ since time.Time }

func (w stopwatch) while(holds bool) stopwatch {
	if !holds {
		return stopwatch{}
	}
	return cmp.Or(w, stopwatch{time.Now()})
}

func (w stopwatch) elapsed() time.Duration { return time.Since(w.while(true).since) }

// follow takes this host through the plan, and watches the others until the plan has ended.
func (s *Service) follow(ctx context.Context) {
	if f, err := s.stored(); err == nil {
		s.holdPlacement(f)
	}
	for _, err := s.agent.HA(ctx); err != nil && wait.Sleep(ctx, tick); { // a new agent serves its API last
		_, err = s.agent.HA(ctx)
	}
	w := follower{Service: s, silences: map[string]stopwatch{}}
	for ctx.Err() == nil {
		before, err := s.stored()
		if err == nil && !hasWork(before) {
			s.end(ctx, before)
			return
		}
		for until := time.Now().Add(w.step(ctx)); time.Now().Before(until) && wait.Sleep(ctx, tick); {
			if now, _ := s.stored(); !reflect.DeepEqual(now, before) {
				break
			}
		}
	}
}

func (s *Service) holdPlacement(f upgrade.Facts) {
	reason := ""
	if f.HoldsPlacement() {
		reason = "the hosts' systems are being upgraded"
	}
	s.Guests.HoldPlacement(reason)
}

func (s *Service) end(ctx context.Context, f upgrade.Facts) {
	s.holdPlacement(f)
	s.waiting.Store("")
	s.Alarms.RaiseOrClear(alarmHalted, "", false, "")
	if state, _ := f.State(); state == upgrade.Finished && f.Plan.Hosts[0] == s.Node {
		s.Journal.Record(events.Info, "upgrade-finished", "", "all hosts are upgraded to "+f.Plan.Stages[f.Plan.LastStage()])
	}
	if err := s.installer.Tidy(ctx); err != nil {
		s.Log.Warn("cannot remove the package of the upgrade", "error", err)
	}
}

// step makes one decision and carries it out. It returns when the next one is due.
func (w *follower) step(ctx context.Context) (pause time.Duration) {
	f, status, err := w.gather(ctx)
	if err != nil {
		if ctx.Err() == nil {
			w.Alarms.RaiseOrClear(alarmHalted, "", true, "the upgrade plan cannot be read: "+err.Error())
		}
		return idleInterval
	}
	w.holdPlacement(f)
	state, reason := f.State()
	w.Alarms.RaiseOrClear(alarmHalted, "", state == upgrade.Halted, "the upgrade has halted: "+reason,
		"Remove the cause and run `vmctl upgrade resume`, or give the plan up with `vmctl upgrade pause --drop`")
	d := upgrade.Decide(f)
	w.waited = w.waited.while(d.Action == upgrade.Await)
	switch w.waiting.Store(d.Reason); d.Action {
	case upgrade.Idle:
		return idleInterval
	case upgrade.Await:
		return tick
	case upgrade.Halt:
		w.halt(ctx, f, d.Reason)
		return 0
	}
	next, err := w.act(ctx, d.Action, f, status)
	if err == nil && d.Next != "" {
		w.reportKeptBack(f.Run)
		err = w.enter(ctx, d.Next, next, f)
	}
	switch {
	case err == nil:
		return 0
	case ctx.Err() != nil || w.Guests.IsAgentStopping(): // the next agent repeats the action
	case d.Next == upgrade.Abandoned:
		w.waiting.Store(fmt.Sprintf("%s: %v", d.Action, err))
	default:
		w.halt(ctx, f, fmt.Sprintf("node %s: %s: %s", w.Node, d.Action, events.JoinLines(api.AsError(err).Message)))
	}
	return idleInterval
}

func (s *Service) reportKeptBack(run upgrade.Run) {
	if run.KeptBack != "" {
		s.Journal.Record(events.Warning, "upgrade-kept-back", "", fmt.Sprintf("node %s has not upgraded %s. "+
			"These packages are on hold, are being phased in, or need others to be removed: check them with apt or dnf", s.Node, run.KeptBack))
	}
}

func (w *follower) gather(ctx context.Context) (f upgrade.Facts, status api.Status, err error) {
	if f, _, err = w.survey(ctx, false); err != nil {
		return f, status, err
	}
	for i, h := range f.Others {
		w.silences[h.Name] = w.silences[h.Name].while(h.IsSilent)
		f.Others[i].Silence = w.silences[h.Name].elapsed()
	}
	f.Now, f.Waited, f.HasAskedToReboot = time.Now(), w.waited.elapsed(), w.hasAskedToReboot
	if upgrade.Decide(f).Action == upgrade.Idle && !f.Own.HasTurn { // for days, perhaps, so spare the site the questions
		return f, status, ctx.Err()
	}
	if f.Run, err = w.installer.Poll(ctx, taskID(f.Own)); err != nil {
		f.Run.IsRunning = true // systemd does not answer while it is upgraded itself
	}
	if f.Site, status, err = w.inspect(ctx, f.Own); err != nil {
		f.Site.Unhealthy = "the site's status is unknown: " + api.AsError(err).Message
	}
	w.protected = w.protected.while(f.Site.Unhealthy+f.Site.Unprotected == "")
	f.ProtectedFor = w.protected.elapsed()
	return f, status, ctx.Err()
}

func (w *follower) enter(ctx context.Context, step upgrade.Step, p upgrade.Progress, f upgrade.Facts) error {
	p.Step, p.BootID, p.AgentStart = step, f.BootID, f.AgentStart
	if err := w.store(ctx, p); err != nil {
		return fmt.Errorf("store the progress: %w", err)
	}
	if w.protected, w.hasAskedToReboot = (stopwatch{}), false; f.Own.HasTurn {
		w.Journal.Record(events.Info, "upgrade-step", "", fmt.Sprintf("upgrade of node %s: %s", w.Node, step))
	}
	return nil
}

func (w *follower) halt(ctx context.Context, f upgrade.Facts, reason string) {
	p := f.Own
	if p.Plan != f.Plan.ID {
		p = nextStage(f)
	}
	if p.Halt, p.Attempt = reason, f.Plan.Attempt; w.store(ctx, p) != nil {
		w.unstored.Store(&p)
	}
}

func (w *follower) store(ctx context.Context, p upgrade.Progress) error {
	if err := w.progress.Set(w.Node, &p); err != nil {
		return err
	}
	w.unstored.Store(nil)
	w.Peers.SyncAll(ctx) // so that the others know why this host falls silent
	return nil
}
