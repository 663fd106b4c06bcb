package migrate

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm/wait"
)

// servingTimeout is how long the source may still be serving the guest's memory after the
// destination reports that it has stopped fetching. After that, the migration fails, because some
// memory was never fetched.
const servingTimeout = 3 * time.Second

// copyDisks waits until the destination's copy of the running guest's disks is in sync.
func (m *machine) copyDisks(ctx context.Context) error {
	ctx, cancel := m.withCopyTimeout(ctx, "its disks were not copied")
	defer cancel()
	m.enter(PreCopy)
	lastSeen := time.Now()
	for {
		now := m.Source.State()
		if err := m.checkCanContinue(now, &lastSeen); err != nil {
			return err
		}
		if now.InSync && now.Replication != nil {
			m.status.Disks = DiskProgress{Fraction: 1}
			return nil
		}
		m.status.Disks = diskProgress(now)
		m.Observer.Progress(m.status)
		if wait.Sleep(ctx, progressInterval); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
}

// commitPostCopy transfers ownership and waits until the destination, which resumes the guest at
// once, has fetched its memory. The guest depends on the source until then.
func (m *machine) commitPostCopy(ctx context.Context) error {
	bytesBefore := m.PostCopy.ServedBytes()
	var pausedAt time.Time
	resumedAt, err := m.switchOver(ctx, func(onPhase func(Phase)) error {
		return m.PostCopy.SwitchOverPostCopy(ctx, func(phase Phase) {
			onPhase(phase)
			if phase == StopAndCopy {
				pausedAt = time.Now()
			}
		})
	})
	if err != nil {
		return err
	}
	if !resumedAt.IsZero() && !m.status.Paused {
		m.status.Downtime = resumedAt.Sub(pausedAt)
	}
	m.enter(PostCopy)
	return m.awaitMemory(context.WithoutCancel(ctx), bytesBefore)
}

// awaitMemory waits until the destination has all of the guest's memory. bytesBefore is the amount
// served in earlier post-copy migrations.
func (m *machine) awaitMemory(ctx context.Context, bytesBefore int64) error {
	ctx, stop := m.untilTakenBack(ctx)
	defer stop()
	conn := m.Destination.Connect()
	defer conn.Close()
	count := func() { m.status.SentBytes = m.PostCopy.ServedBytes() - bytesBefore }
	defer count()
	seeEvents := fmt.Sprintf("See `vmctl events --vm %s`.", m.Guest)
	var failingSince, arrivedAt time.Time // when the destination first reported the guest as not running, and as no longer fetching
	for ; ; wait.Sleep(ctx, progressInterval) {
		remote, err := conn.Guest(ctx)
		runs := err == nil && remote.Owned && remote.HasProcess
		switch {
		case m.Source.State().Removed:
			return GuestRemovedError(m.Guest)
		case ctx.Err() != nil:
			return m.abortTakenBack(ctx)
		case !runs && failingSince.IsZero(): // a restarted agent may not know the guest yet
			failingSince = time.Now()
		case err != nil && time.Since(failingSince) > m.StartTimeout:
			return m.errorf(MemoryUnconfirmed, fmt.Sprintf("Keep this node up, and see `vmctl vm show %s`.", m.Guest),
				"it runs on node %s, which does not report whether all memory has arrived: %v", m.To, err)
		case err == nil && !runs && time.Since(failingSince) > silenceTimeout:
			return m.errorf(MemoryLost, seeEvents, "it stopped on node %s before all of its memory had arrived", m.To)
		case !runs:
		case !remote.Fetching && !m.PostCopy.IsServing():
			return nil
		case !remote.Fetching && arrivedAt.IsZero():
			arrivedAt = time.Now()
		case !remote.Fetching && time.Since(arrivedAt) > servingTimeout:
			return m.errorf(MemoryLost, seeEvents, "it runs on node %s, but has not fetched all of its memory from this node", m.To)
		case remote.Fetching:
			failingSince, arrivedAt = time.Time{}, time.Time{}
			m.status.MemoryFractionCopied = remote.Fetched
			count()
			m.Observer.Progress(m.status)
		}
	}
}
