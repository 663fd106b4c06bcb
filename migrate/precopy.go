package migrate

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

const (
	// roundInterval is the time between pre-copy rounds, unless a round takes longer.
	roundInterval = 100 * time.Millisecond
	// roundPollInterval is how often the guest's state is checked between rounds.
	roundPollInterval = 20 * time.Millisecond
	// compatCheckTimeout is how long a migration tolerates that it cannot test whether the
	// destination's QEMU can load the guest's state. It counts from when the replica is in sync.
	compatCheckTimeout = time.Minute
	// standbyTimeout is how long a migration waits, once the replica is in sync, for the
	// destination to start its standby QEMU. Without a standby, the downtime includes starting
	// QEMU.
	standbyTimeout = 5 * time.Second
	// standbyRetryTimeout is long enough for the destination to retry starting a failed standby.
	standbyRetryTimeout = 35 * time.Second
)

// copyInRounds copies the running guest to the destination in rounds, until the remainder is small
// enough for stop-and-copy.
func (m *machine) copyInRounds(ctx context.Context) error {
	m.Throttler.UpdateThrottle(func(p *ThrottleSettings) { p.Interval = roundInterval })
	ctx, cancel := m.withCopyTimeout(ctx, "it was not copied")
	defer cancel()
	if replication := m.Source.State().Replication; replication != nil {
		m.bytesBefore = replication.MemoryProgress().Bytes
	}
	m.enter(PreCopy)
	if m.Options.Pause {
		pausedAt, err := m.PreCopy.Pause(ctx)
		if err != nil {
			return err
		}
		if !pausedAt.IsZero() {
			m.pausedAt, m.resumeAfter = pausedAt, true
		}
	}
	rule := NewPreCopyController(m.Options.PreCopyLimits)
	m.Throttler.UpdateThrottle(func(p *ThrottleSettings) { p.MaxSlowdown = m.Options.PreCopyLimits.MaxSlowdown })
	began := time.Now()
	lastSeen, lastReport, lastSequence := began, began, uint64(0)
	var synced time.Time // when the replica was first complete
	for {
		now := m.Source.State()
		if err := m.checkCanContinue(now, &lastSeen); err != nil {
			return err
		}
		if err := m.checkCanResume(now.Compat, synced); err != nil {
			return err
		}
		var next <-chan struct{} // closed when the next round completes
		if now.Replication != nil {
			m.replication = now.Replication
			if why, overrun := now.Replication.RoundAbandonedSince(began); overrun {
				// The guest dirties memory too fast for a round to complete, so PreCopyController would never get to give up.
				return fmt.Errorf("pre-copy does not converge (%s); raise --max-slowdown, or use --mode stop", why)
			}
			var round PreCopyRound
			var sequence uint64
			round, sequence, next = now.Replication.Watch()
			if now.InSync && synced.IsZero() {
				synced = time.Now()
			}
			if now.InSync && now.Compat.Passed && sequence != lastSequence && sequence != 0 && m.isStandbyWaitOver(synced) {
				lastSequence = sequence
				m.status.Rounds++
				if m.updatePaused() { // a paused guest dirties no more pages
					return nil
				}
				if done, err := m.applyRound(rule, round); done || err != nil {
					return err
				}
			}
		}
		if time.Since(lastReport) >= progressInterval {
			lastReport = time.Now()
			m.reportCopyProgress(now)
		}
		select {
		case <-next:
		case <-time.After(roundPollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// checkCanResume returns an error if the destination has shown that it could not resume the guest.
// A problem that may be temporary is tolerated until a timeout after synced, the time at which the
// replica was first in sync.
func (m *machine) checkCanResume(compat QEMUCompatCheckResult, synced time.Time) error {
	if compat.Refused || compat.Problem != "" && !synced.IsZero() && time.Since(synced) > compatCheckTimeout {
		return errors.New(compat.Problem)
	}
	if why := m.standbyFailure(); why != "" && !synced.IsZero() && time.Since(synced) > standbyRetryTimeout {
		return fmt.Errorf("its QEMU on node %s %s", m.To, strings.TrimPrefix(why, "it "))
	}
	return nil
}

// isStandbyWaitOver reports whether the migration may stop waiting for the destination's standby
// QEMU. It may if the standby is ready, if the guest cannot have one, or if the replica has been in
// sync for standbyTimeout. The timeout does not apply while the standby fails to start.
func (m *machine) isStandbyWaitOver(synced time.Time) bool {
	pending, _ := m.Destination.Standby()
	return !pending || time.Since(synced) > standbyTimeout && m.standbyFailure() == ""
}

// standbyFailure returns why the destination's standby QEMU fails to start, or "". The migration
// must not commit while it fails, because the guest would then fail to start on the destination
// too, when rolling back is no longer possible.
func (m *machine) standbyFailure() string {
	switch pending, failure := m.Destination.Standby(); {
	case !pending:
		m.standbyError = ""
	case failure != "": // keep the failure while the destination retries
		m.standbyError = failure
	}
	return m.standbyError
}

// applyRound has the PreCopyController evaluate a completed pre-copy round, and applies any
// throttling that it decides on. It reports whether the switchover can begin.
func (m *machine) applyRound(rule *PreCopyController, round PreCopyRound) (done bool, err error) {
	slowdown, allowed := rule.SlowdownFraction(), rule.AllowedDowntime()
	verdict := rule.EvaluateRound(round)
	m.status.DirtyRate, m.status.LinkRate = rule.DirtyRate(), rule.LinkRate()
	m.status.ExpectedDowntime, m.status.Slowdown = rule.ExpectedDowntime(), rule.SlowdownFraction()
	switch {
	case verdict == GiveUp:
		return false, rule.GiveUpError()
	case rule.SlowdownFraction() != slowdown:
		m.warn(fmt.Sprintf("%s dirties memory faster than it can be copied: throttling it by %.0f %%", m.Guest, 100*rule.SlowdownFraction()))
		m.Throttler.UpdateThrottle(func(p *ThrottleSettings) { p.Slowdown = rule.SlowdownFraction() })
	case rule.AllowedDowntime() != allowed && !rule.IsLimitedByDirtyRate():
		m.warn(fmt.Sprintf("the hosts and the link add a fixed overhead of %v to every round: the allowed downtime of %s is now %v",
			rule.IdleGuestDowntime().Round(10*time.Millisecond), m.Guest, rule.AllowedDowntime().Round(10*time.Millisecond)))
	case rule.AllowedDowntime() != allowed:
		m.warn(fmt.Sprintf("%s dirties memory faster than it can be copied: the allowed downtime is now %v", m.Guest, rule.AllowedDowntime()))
	}
	return verdict == SwitchOver, nil
}

func (m *machine) warn(text string) {
	m.status.Warnings = append(m.status.Warnings, text)
	m.Log.Info(text)
	m.Observer.Progress(m.status)
}

// reportCopyProgress reports the progress of the disk copy and of the memory copy that follows it.
func (m *machine) reportCopyProgress(now SourceGuestState) {
	m.status.Disks = diskProgress(now)
	if now.InSync {
		m.status.Disks = DiskProgress{Fraction: 1}
	}
	if now.Replication != nil {
		memory := now.Replication.MemoryProgress()
		m.countSent()
		m.status.MemoryFractionCopied = 0
		if memory.TotalPages > 0 {
			m.status.MemoryFractionCopied = float64(memory.Pages) / float64(memory.TotalPages)
		}
		if now.InSync {
			m.status.MemoryFractionCopied = 1
		}
	}
	m.Observer.Progress(m.status)
}

func diskProgress(now SourceGuestState) DiskProgress {
	if now.Replication == nil {
		return DiskProgress{}
	}
	return now.Replication.DiskProgress()
}

// countSent records how many bytes of memory this migration has sent.
func (m *machine) countSent() {
	sent := m.replication.MemoryProgress().Bytes
	m.status.SentBytes = int64(sent - min(m.bytesBefore, sent))
}

// commitPreCopy sends the last round, transfers ownership and waits until the guest runs on the
// destination.
func (m *machine) commitPreCopy(ctx context.Context) error {
	m.enter(StopAndCopy)
	resumedAt, err := m.switchOver(ctx, func(onPhase func(Phase)) error {
		defer m.countSent()
		return m.PreCopy.SwitchOver(ctx, onPhase)
	})
	if err != nil {
		return err
	}
	pausedAt := m.pausedAt
	if pausedAt.IsZero() {
		pausedAt = m.replication.LastPause()
	}
	if !resumedAt.IsZero() && !m.Options.Draining && !m.status.Paused {
		m.status.Downtime = resumedAt.Sub(pausedAt)
	}
	return nil
}
