package replication

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

// Kinds of alarms that a guest's owner raises about replication. The alarms for an outdated replica
// and an expiring lease are raised in package ha instead.
const (
	alarmProtection = "protection-failed" // replication cannot start
	alarmResync     = "resync-failing"    // the partner is reachable, but resyncs keep failing
	alarmCheckpoint = "checkpoint-late"   // the disks are in sync, but checkpoints are overdue
	alarmRPO        = "rpo-exceeded"      // a failover would lose more work than the user accepts
)

// clearAlarms clears alarms that no longer apply on this node. It does nothing during agent
// shutdown, so that the next agent inherits them.
func (h *Service) clearAlarms(g *state.Guest, kinds ...string) {
	if h.Guests.IsAgentStopping() {
		return
	}
	for _, kind := range kinds {
		h.Alarms.RaiseOrClear(kind, g.Name(), false, "")
	}
}

// The resync alarm is raised after maxResyncFailures consecutive failures that span at least
// resyncAlarmDelay while the partner is reachable. The delay is needed because a partner that has just
// died or just started briefly counts as reachable without answering.
const (
	maxResyncFailures = 3
	resyncAlarmDelay  = 15 * time.Second
)

// failureStreak counts consecutive replication attempts that failed while the partner was reachable.
type failureStreak struct {
	count int
	since time.Time
}

// countFailure adds a failed replication attempt to the streak of consecutive failures, and raises
// the resync alarm once the streak is long enough. An attempt that began or ended with the partner
// unreachable resets the streak, because an unreachable partner has its own alarm. The streak also
// starts anew if the replica has been in sync since the last failure.
func (s *statusReporter) countFailure(f failureStreak, err error, wasUnreachable bool, now time.Time) failureStreak {
	if wasUnreachable || !s.host.Peers.IsReachable(s.partner.ReplicaNode()) {
		return failureStreak{}
	}
	if s.lastStopReason() == "" || f.count == 0 {
		f = failureStreak{since: now}
	}
	if f.count++; f.count >= maxResyncFailures && now.Sub(f.since) >= resyncAlarmDelay {
		text := fmt.Sprintf("the replica of %s is still not complete after %d attempts: %v", s.guest.Name(), f.count, err)
		s.host.Alarms.RaiseOrClear(alarmResync, s.guest.Name(), true, text)
		s.setFailing(events.JoinLines(err.Error()))
	}
	return f
}

// setFailing publishes why the resync keeps failing, so that callers waiting for it can give up.
func (s *statusReporter) setFailing(reason string) {
	s.guest.SetResyncFailure(reason)
}

// Check interval and thresholds of the checkpoint-late alarm.
const (
	checkpointWatchInterval = 5 * time.Second
	minLateAge              = 30 * time.Second
	lateIntervalFactor      = 20 // multiple of the configured checkpoint interval
)

// watchCheckpoints raises an alarm while the replica is in sync but its newest checkpoint is long
// overdue, or its first one is.
func (s *statusReporter) watchCheckpoints(ctx context.Context, p *checkpoint.Protector) {
	bootableSince := time.Now()
	task.Every(ctx, checkpointWatchInterval, func() {
		if now := s.guest.State(); !ReplicaStatus(now, true).IsBootable || now.Record().BorrowsCheckpoints() {
			bootableSince = time.Now()
		} else if time.Since(bootableSince) > minLateAge {
			text := fmt.Sprintf("the new replica of %s has no checkpoint yet: a failover would boot the guest", s.guest.Name())
			s.host.Alarms.RaiseOrClear(alarmCheckpoint, s.guest.Name(), true, text)
			return
		}
		interval := s.guest.Spec().Protection.CheckpointInterval()
		age, late := checkpointLateness(s.guest.State().ReplicationPhase() == state.Synced, p.LastCheckpoint().Time, interval, time.Now())
		s.host.Alarms.RaiseOrClear(alarmCheckpoint, s.guest.Name(), late,
			fmt.Sprintf("the newest checkpoint of %s on %s was %s old: a failover would lose that much work",
				s.guest.Name(), s.guest.DescribePartner(), age.Round(time.Second)))
	})
}

// checkpointLateness returns the age of the newest checkpoint and whether it is overdue. It returns
// false if there is no checkpoint or the replica is not in sync, which other alarms cover.
func checkpointLateness(synced bool, newest time.Time, interval time.Duration, now time.Time) (time.Duration, bool) {
	if !synced || newest.IsZero() {
		return 0, false
	}
	age := now.Sub(newest)
	return age, age > max(minLateAge, lateIntervalFactor*interval)
}

const (
	// rpoDebounce is how long the RPO must stay above or below its limit before the alarm changes.
	// A single skipped checkpoint is not worth an alarm.
	rpoDebounce     = 3 * time.Second
	rpoPollInterval = 500 * time.Millisecond
)

// rpoWatch decides when to raise and clear the alarm for a guest's RPO, which is the age of its
// newest checkpoint. It ignores brief crossings of the limit.
type rpoWatch struct {
	on    bool
	since time.Time // when the RPO crossed its limit in either direction; zero once the alarm has followed
	worst time.Duration
}

// text returns the alarm text. It names the worst RPO rather than the latest, because the alarm
// stays raised for a while after checkpoints have caught up.
func (w *rpoWatch) text(guest, partner string, limit time.Duration) string {
	return fmt.Sprintf("the newest checkpoint of %s on %s was up to %s old, and more than %s is too much: if this host died, that much work would be lost",
		guest, partner, w.worst.Round(100*time.Millisecond), limit)
}

// step records an RPO sample and reports whether the alarm is raised.
func (w *rpoWatch) step(now time.Time, rpo, limit time.Duration) bool {
	exceeded := rpo > limit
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
	if now.Sub(w.since) >= rpoDebounce {
		w.on, w.since = !w.on, time.Time{}
	}
	return w.on
}

// WatchRPO raises the rpo-exceeded alarm while the running guest's newest checkpoint is too old. A
// guest without any checkpoint is covered by the unprotected alarm instead.
func (s *statusReporter) WatchRPO(ctx context.Context) {
	defer s.host.clearAlarms(s.guest, alarmRPO)
	var watch rpoWatch
	for ctx.Err() == nil {
		now, name := s.guest.State(), s.guest.Name()
		if protection := now.Record().Spec.Protection; protection.ResumesOnFailover() {
			rpo, limit := CurrentRPO(now.Protector()), s.host.RPOLimit(name, protection.CheckpointInterval())
			on := watch.step(time.Now(), rpo, limit)
			s.host.Alarms.RaiseOrClear(alarmRPO, name, on, watch.text(name, now.DescribePartner(), limit))
		} else {
			watch = rpoWatch{}
			s.host.Alarms.RaiseOrClear(alarmRPO, name, false, "")
		}
		wait.Sleep(ctx, rpoPollInterval)
	}
}

// CurrentRPO returns the age of a guest's newest checkpoint on the partner, or 0 if there is none.
func CurrentRPO(protector *checkpoint.Protector) time.Duration {
	if protector != nil {
		if last := protector.LastCheckpoint(); last.Sequence != 0 {
			return time.Since(last.Time)
		}
	}
	return 0
}
