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

// Alarms about the replica of a guest of this node. That it is outdated, or its lease
// about to end, is the lease core's to say.
const (
	alarmProtection = "protection-failed" // it cannot be begun
	alarmResync     = "resync-failing"    // the peer is heard, and its replica does not become whole
	alarmCheckpoint = "checkpoint-late"   // the replica's disks are whole, and its memory grows old
	alarmRPO        = "rpo-exceeded"      // more work would be lost than the user accepts
)

// endAlarms ends alarms about a protection that is not wanted here any more. An
// agent that ends leaves them to the next.
func (s *Side) endAlarms(kinds ...string) {
	if s.host.Ends() {
		return
	}
	for _, kind := range kinds {
		s.host.Alarms.Set(kind, s.guest.Name(), false, "")
	}
}

// The replica fails to become whole when so many attempts in a row, over so long
// a time, failed although the peer was heard. A peer that has just died, or was
// just started, is heard and does not answer for a moment.
const (
	mostFailures = 3
	failingFor   = 15 * time.Second
)

// failures are attempts in a row that failed while the peer was heard.
type failures struct {
	count int
	since time.Time
}

// countFailure counts one more, and alarms. A peer that is away is alarmed already: an
// attempt that began or ended while it was silent begins the count anew. So does the first
// after the replica was complete, whatever its phase is by the time the attempt has failed.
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

// setFailing tells who waits for the replica that it is in vain.
func (s *Side) setFailing(reason string) {
	s.guest.Change(func(s *state.State) { s.Failing = reason })
}

// Bounds of a checkpoint's age.
const (
	watchEvery   = 5 * time.Second
	lateAtLeast  = 30 * time.Second
	lateInterval = 20 // times the interval that the user wants
)

// watchCheckpoints alarms when the newest checkpoint of a guest whose replica
// counts is much older than it should be.
func (s *Side) watchCheckpoints(ctx context.Context, p *checkpoint.Protector) {
	task.Every(ctx, watchEvery, func() {
		age, late := lateness(s.guest.Now().Phase == state.Synced, p.Last().Time, s.interval(), time.Now())
		s.host.Alarms.Set(alarmCheckpoint, s.guest.Name(), late,
			fmt.Sprintf("the newest checkpoint of %s on the peer was %s old: a takeover would lose that much work", s.guest.Name(), age.Round(time.Second)))
	})
}

// lateness is how old the newest checkpoint is, and whether that is too much.
// Without one, or without a replica that counts, another alarm says so.
func lateness(synced bool, newest time.Time, interval time.Duration, now time.Time) (time.Duration, bool) {
	if !synced || newest.IsZero() {
		return 0, false
	}
	age := now.Sub(newest)
	return age, age > max(lateAtLeast, lateInterval*interval)
}

const (
	// rpoSettle is how long it must be so, or be good again: a checkpoint that
	// was left out is not worth an alarm.
	rpoSettle = 3 * time.Second
	rpoTick   = 500 * time.Millisecond
)

// rpoWatch turns the true RPO of a guest into an alarm that does not flap.
type rpoWatch struct {
	on    bool
	since time.Time // when the RPO crossed its bound last; zero: it is on the alarm's side
	worst time.Duration
}

// text is the alarm's. It stands for a while after checkpoints are in time again, so it
// tells the worst, not the last.
func (w *rpoWatch) text(guest string, bound time.Duration) string {
	return fmt.Sprintf("the newest checkpoint of %s on the peer was up to %s old, and more than %s is too much: if this host died, that much work would be lost",
		guest, w.worst.Round(100*time.Millisecond), bound)
}

// step takes in the RPO at a time and says whether there is an alarm.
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

// WatchRPO raises the alarm rpo-exceeded while the running guest's newest
// checkpoint is too old. That there is none yet is another alarm: unprotected.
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

// RPO is the age of a guest's newest checkpoint on the peer, 0 without one.
func RPO(p *checkpoint.Protector) time.Duration {
	if p != nil {
		if last := p.Last(); last.Sequence != 0 {
			return time.Since(last.Time)
		}
	}
	return 0
}
