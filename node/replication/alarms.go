package replication

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
)

// Alarm kinds for the replica of a guest that this node owns. The lease core raises the alarms for
// an outdated replica and an expiring lease.
const (
	alarmProtection = "protection-failed" // replication cannot start
	alarmResync     = "resync-failing"    // the peer is reachable, but resyncs keep failing
	alarmCheckpoint = "checkpoint-late"   // the disks are in sync, but checkpoints are overdue
	alarmRPO        = "rpo-exceeded"      // a failover would lose more work than the user accepts
)

// clearAlarms clears alarms that no longer apply on this node. It does nothing during agent
// shutdown, so that the next agent inherits them.
func (s *Side) endAlarms(kinds ...string) {
	if s.host.Ends() {
		return
	}
	for _, kind := range kinds {
		s.host.Alarms.Set(kind, s.guest.Name(), false, "")
	}
}

// The resync alarm is raised after maxResyncFailures consecutive failures that span at least
// resyncAlarmDelay while the peer is reachable. The delay is needed because a peer that has just
// died or just started briefly counts as reachable without answering.
const (
	mostFailures = 3
	failingFor   = 15 * time.Second
)

// failureStreak counts consecutive replication attempts that failed while the peer was reachable.
type failures struct {
	count int
	since time.Time
}

// countFailure adds a failed attempt to the streak and raises the resync alarm once the streak is
// long enough. An attempt that began or ended with the peer unreachable resets the streak, because
// another alarm covers that case. The first failure after the replica was in sync starts a new
// streak, whatever the replica's phase is by then.
func (s *Side) countFailure(f failures, err error, silent bool, now time.Time) failures {
	if silent || !s.host.Peer.Heard() {
		return failures{}
	}
	if s.lostBefore() == "" || f.count == 0 {
		f = failures{since: now}
	}
	if f.count++; f.count >= mostFailures && now.Sub(f.since) >= failingFor {
		s.host.Alarms.Set(alarmResync, s.guest.Name(), true, fmt.Sprintf("the replica of %s is still not complete after %d attempts: %v", s.guest.Name(), f.count, err))
		s.setFailing(events.OneLine(err.Error()))
	}
	return f
}

// setFailing publishes why the resync keeps failing, so that callers waiting for it can give up.
func (s *Side) setFailing(reason string) {
	s.guest.Change(func(s *state.State) { s.Failing = reason })
}

// Check interval and thresholds of the checkpoint-late alarm.
const (
	watchEvery   = 5 * time.Second
	lateAtLeast  = 30 * time.Second
	lateInterval = 20 // multiple of the configured checkpoint interval
)

// watchCheckpoints raises an alarm while the replica is in sync but its newest checkpoint is long
// overdue.
func (s *Side) watchCheckpoints(ctx context.Context, p *checkpoint.Protector) {
	task.Every(ctx, watchEvery, func() {
		age, late := lateness(s.guest.Now().Phase == state.Synced, p.Last().Time, s.interval(), time.Now())
		s.host.Alarms.Set(alarmCheckpoint, s.guest.Name(), late,
			fmt.Sprintf("the newest checkpoint of %s on the peer was %s old: a takeover would lose that much work", s.guest.Name(), age.Round(time.Second)))
	})
}

// checkpointLateness returns the age of the newest checkpoint and whether it is overdue. It returns
// false if there is no checkpoint or the replica is not in sync, which other alarms cover.
func lateness(synced bool, newest time.Time, interval time.Duration, now time.Time) (time.Duration, bool) {
	if !synced || newest.IsZero() {
		return 0, false
	}
	age := now.Sub(newest)
	return age, age > max(lateAtLeast, lateInterval*interval)
}

const (
	// rpoDebounce is how long the RPO must stay above or below its limit before the alarm changes.
	// A single skipped checkpoint is not worth an alarm.
	rpoSettle = 3 * time.Second
	rpoTick   = 500 * time.Millisecond
)

// rpoWatch debounces a guest's measured recovery point objective (RPO) into an alarm state.
type rpoWatch struct {
	on    bool
	since time.Time // when the RPO last crossed its limit; zero if it agrees with on
	worst time.Duration
}

// text returns the alarm text. It names the worst RPO rather than the latest, because the alarm
// stays raised for a while after checkpoints have caught up.
func (w *rpoWatch) text(guest string, bound time.Duration) string {
	return fmt.Sprintf("the newest checkpoint of %s on the peer was up to %s old, and more than %s is too much: if this host died, that much work would be lost",
		guest, w.worst.Round(100*time.Millisecond), bound)
}

// step records an RPO sample and reports whether the alarm is raised.
func (w *rpoWatch) step(now time.Time, rpo, bound time.Duration) bool {
	exceeded := rpo > bound
	if !exceeded && !w.on {
		w.worst = 0
	}
	w.worst = max(w.worst, rpo)
	if exceeded == w.on {
		w.since = time.Time{}
		return w.on
	}
	if w.since.IsZero() {
		w.since = now
	}
	if now.Sub(w.since) >= rpoSettle {
		w.on, w.since = !w.on, time.Time{}
	}
	return w.on
}

// WatchRPO raises the rpo-exceeded alarm while the running guest's newest checkpoint is too old. A
// guest without any checkpoint is covered by the unprotected alarm instead.
func (s *Side) WatchRPO(ctx context.Context) {
	defer s.endAlarms(alarmRPO)
	var watch rpoWatch
	for ctx.Err() == nil {
		now, name := s.guest.Now(), s.guest.Name()
		if protection := now.Record.Spec.Protection; protection.Resumes() {
			rpo, bound := RPO(now.Protector), s.host.Late(name, protection.Interval())
			on := watch.step(time.Now(), rpo, bound)
			s.host.Alarms.Set(alarmRPO, name, on, watch.text(name, bound))
		} else {
			watch = rpoWatch{}
			s.host.Alarms.Set(alarmRPO, name, false, "")
		}
		task.Pause(ctx, rpoTick)
	}
}

// RPO returns the age of a guest's newest checkpoint on the peer, or 0 if there is none.
func RPO(p *checkpoint.Protector) time.Duration {
	if p != nil {
		if last := p.Last(); last.Sequence != 0 {
			return time.Since(last.Time)
		}
	}
	return 0
}
