package service

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

const (
	// roundInterval is the time between pre-copy rounds, unless a round takes longer.
	roundEvery = 100 * time.Millisecond
	// roundPollInterval is how often the guest's state is checked between rounds.
	roundLook = 20 * time.Millisecond
	// compatCheckTimeout is how long a fully copied guest waits for a compatibility check on the
	// destination that keeps failing for reasons other than the guest's state.
	trialPatience = time.Minute
)

// checkCanContinue returns an error if the copy cannot complete. peerSeen is when the destination
// was last reachable.
func (o *move) fails(now state.State, heard time.Time) error {
	switch {
	case time.Since(heard) > moveSilence:
		return fmt.Errorf("node %s has been silent for %v", o.said.To, moveSilence)
	case !now.Running():
		return errors.New("it has stopped")
	case !now.Mine():
		return errors.New("it was taken over")
	case now.Failing != "":
		return fmt.Errorf("it cannot be copied: %s", now.Failing)
	}
	return nil
}

// preCopy copies the running guest to the destination in rounds, until the remainder is small
// enough for stop-and-copy.
func (o *move) copy(ctx context.Context, options api.MigrationOptions) error {
	if options.TimeoutSeconds > 0 {
		bound := time.Duration(options.TimeoutSeconds * float64(time.Second))
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, bound, fmt.Errorf("it was not copied within %v", bound))
		defer cancel()
	}
	if protector := o.guest.Now().Protector; protector != nil {
		o.before = protector.Progress().Bytes
	}
	o.enter(migrate.PreCopy)
	if options.Mode == api.MoveStopped {
		if err := o.standStill(ctx); err != nil {
			return err
		}
	}
	rule := migrate.NewConvergence(migrate.Goal{
		Downtime: seconds(options.DowntimeSeconds), Limit: seconds(options.MaxDowntimeSeconds), Slowdown: options.MaxSlowdown,
	})
	o.guest.Protect.Pacer.Change(func(p *checkpoint.Pace) { p.MaxSlowdown = options.MaxSlowdown })
	began := time.Now()
	heard, told, round := time.Now(), time.Now(), uint64(0)
	var synced time.Time
	for {
		now := o.guest.Now()
		if o.Commands.Core.PeerHeard() {
			heard = time.Now()
		}
		if err := o.fails(now, heard); err != nil {
			return err
		}
		if trial := now.Trial; trial.State == api.TrialRefused || trial.Reason != "" && !synced.IsZero() && time.Since(synced) > trialPatience {
			return errors.New(trial.Why())
		}
		if why := o.standbyFailure(); why != "" && !synced.IsZero() && time.Since(synced) > standbyRetried {
			return fmt.Errorf("its QEMU on node %s %s", o.said.To, strings.TrimPrefix(why, "it "))
		}
		var next <-chan struct{} // closed when the next round completes
		if now.Protector != nil {
			o.handed = now.Protector
			if now.Protector.TooBusySince(began) { // no round completes, so convergence cannot decide
				return fmt.Errorf("pre-copy does not converge (%s); raise --max-slowdown, or use --mode stop", now.Protector.Strain())
			}
			var last checkpoint.Report
			last, next = now.Protector.Watch()
			if now.Phase == state.Synced && synced.IsZero() {
				synced = time.Now()
			}
			if now.Phase == state.Synced && now.Trial.State == api.TrialLoads && last.Sequence != round && last.Sequence != 0 && o.awaited(synced) {
				round = last.Sequence
				o.said.Rounds++
				if o.notePaused() { // a paused guest dirties no more pages
					return nil
				}
				if done, err := o.follow(rule, last); done || err != nil {
					return err
				}
			}
		}
		if time.Since(told) >= moveLook {
			told = time.Now()
			o.tellCopy(now)
		}
		select {
		case <-next:
		case <-time.After(roundLook):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// updatePaused reports whether the guest is paused now, and records whether it stays paused
// afterwards. The user may change both until the switchover.
func (o *move) notePaused() bool {
	paused, made := Paused(o.guest) && o.guest.IsRunning(), o.guest.Now().Record.Move
	o.goesOn = made != nil && made.Still
	o.said.Paused = paused && !o.goesOn
	if !paused {
		o.stood = time.Time{}
	}
	return paused
}

// standbyTimeout is how long a fully copied guest waits for the standby QEMU. Without a standby,
// the downtime includes starting QEMU.
const standbyPatience = 5 * time.Second

// isStandbyWaitOver reports whether to stop waiting for the standby: it is ready, the guest cannot
// have one, or it has not failed and standbyTimeout has passed since synced.
func (o *move) awaited(synced time.Time) bool {
	said, _ := o.Commands.Exchange.Said()
	return said.Standbys[o.guest.ID].State == api.StandbyReady || o.guest.Spec().NoStandby() != "" || time.Since(synced) > standbyPatience && o.standbyFailure() == ""
}

// standbyRetryTimeout is long enough for the destination to retry starting a failed standby.
const standbyRetried = 35 * time.Second

// standbyFailure returns why the guest's standby does not start, or "". The QEMU that takes over
// the guest would fail in the same way, when it is too late to keep the guest here.
func (o *move) standbyFailure() string {
	said, _ := o.Commands.Exchange.Said()
	switch standby := said.Standbys[o.guest.ID]; {
	case standby.State == api.StandbyReady, o.guest.Spec().NoStandby() != "":
		o.noStandby = ""
	case strings.HasPrefix(standby.Reason, records.StandbyFailed): // remembered during the next attempt
		o.noStandby = standby.Reason
	}
	return o.noStandby
}

// applyRound passes a completed round to the convergence rule and acts on the verdict. It reports
// whether the switchover can begin.
func (o *move) follow(rule *migrate.Convergence, last checkpoint.Report) (done bool, err error) {
	slowdown, allowed := rule.Slowdown(), rule.Allowed()
	verdict := rule.Next(migrate.Round{Bytes: last.Memory, Span: last.Span, Sent: last.Sent, Waited: last.Waited, Pause: last.Pause - last.Held, Rate: last.Rate})
	o.said.WrittenPerSecond, o.said.LinkPerSecond = rule.Writes(), rule.Link()
	o.said.ExpectedDowntimeSeconds, o.said.Slowdown = rule.Expected().Seconds(), rule.Slowdown()
	switch {
	case verdict == migrate.GiveUp:
		return false, rule.Why()
	case rule.Slowdown() != slowdown:
		o.warn(fmt.Sprintf("%s changes its memory faster than it can be copied: it is slowed by %.0f %%", o.said.VM, 100*rule.Slowdown()))
		o.guest.Protect.Pacer.Change(func(p *checkpoint.Pace) { p.Slowdown = rule.Slowdown() })
	case rule.Allowed() != allowed && !rule.Busy():
		o.warn(fmt.Sprintf("the hosts and the link between them take %v for the least change of its memory: %s may stand still for %v",
			rule.Fixed().Round(10*time.Millisecond), o.said.VM, rule.Allowed().Round(10*time.Millisecond)))
	case rule.Allowed() != allowed:
		o.warn(fmt.Sprintf("%s changes its memory faster than it can be copied: it may stand still for %v", o.said.VM, rule.Allowed()))
	}
	return verdict == migrate.HandOver, nil
}

func (o *move) warn(text string) {
	o.said.Warnings = append(o.said.Warnings, text)
	o.guest.Log.Info(text)
	o.tell(o.said)
}

// reportCopyProgress reports the progress of the disk copy and of the memory copy that follows it.
func (o *move) tellCopy(now state.State) {
	view := replication.View(now, true)
	o.said.Progress, o.said.RemainingSeconds = view.Progress, view.RemainingSeconds
	if now.Phase == state.Synced {
		o.said.Progress, o.said.RemainingSeconds = 1, 0
	}
	if now.Protector != nil {
		memory := now.Protector.Progress()
		o.countSent()
		o.said.MemoryProgress = 0
		if memory.Of > 0 {
			o.said.MemoryProgress = float64(memory.Pages) / float64(memory.Of)
		}
		if now.Phase == state.Synced {
			o.said.MemoryProgress = 1
		}
	}
	o.tell(o.said)
}

// countSent records how many bytes of memory this migration has sent.
func (o *move) countSent() {
	if o.handed != nil {
		sent := o.handed.Progress().Bytes
		o.said.SentBytes = int64(sent - min(o.before, sent))
	}
}

func (o *move) setPace(pace *checkpoint.Pace) {
	o.guest.Change(func(s *state.State) { s.Pace = pace })
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// pauseForMigration pauses a running guest for the whole migration. The node that finalizes the
// migration unpauses it.
func (o *move) standStill(ctx context.Context) error {
	g := o.guest
	g.Op.Lock()
	defer g.Op.Unlock()
	m := g.Now().Machine
	if m == nil {
		return errors.New("it has stopped")
	}
	if does, err := Of(ctx, m); err != nil || does != vm.StateRunning {
		return err
	}
	if err := g.Write(func(r *records.Guest) { move := *r.Move; move.Still = true; r.Move = &move }); err != nil {
		return err
	}
	o.stood, o.goesOn = time.Now(), true
	_, err := o.Commands.setPaused(ctx, g, true)
	return err
}
