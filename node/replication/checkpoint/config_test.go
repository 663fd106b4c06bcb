package checkpoint

import (
	"context"
	"time"
)

// fakeReplicaState is a ReplicaState that accepts every change, and is never bootable, unless a function says otherwise.
type fakeReplicaState struct {
	isOutdated               func() bool
	markOutdated, markInSync func(context.Context) error
	markBootable             func(context.Context) (bool, error)
}

func replicaStateOf(p *Protector) *fakeReplicaState { return p.config.Replica.(*fakeReplicaState) }

func (r *fakeReplicaState) IsOutdated() bool { return r.isOutdated != nil && r.isOutdated() }

func (r *fakeReplicaState) MarkOutdated(ctx context.Context) error {
	if r.markOutdated == nil {
		return nil
	}
	return r.markOutdated(ctx)
}

func (r *fakeReplicaState) MarkInSync(ctx context.Context) error {
	if r.markInSync == nil {
		return nil
	}
	return r.markInSync(ctx)
}

func (r *fakeReplicaState) MarkBootable(ctx context.Context) (bool, error) {
	if r.markBootable == nil {
		return false, nil
	}
	return r.markBootable(ctx)
}

// fixedPolicy is a CheckpointPolicy that never changes.
type fixedPolicy struct {
	budget   OutputBufferingBudget
	throttle MigrationThrottle
}

func (p fixedPolicy) OutputBufferingBudget() OutputBufferingBudget { return p.budget }
func (p fixedPolicy) MigrationThrottle() MigrationThrottle         { return p.throttle }
func (fixedPolicy) IsMigrationRound() bool                         { return false }
func (fixedPolicy) Connections() []byte                            { return nil }
func (fixedPolicy) ClockLag() time.Duration                        { return 0 }

// limitedResync is a DiskPolicy that only limits the rate.
type limitedResync func() int64

func (rate limitedResync) ResyncRate() int64       { return rate() }
func (limitedResync) MayDeferFlush() bool          { return false }
func (limitedResync) IsPausedForCheckpoints() bool { return false }

// fixedMemory is a MemoryBudget that spending does not reduce.
type fixedMemory int64

func (m fixedMemory) Spare() int64 { return int64(m) }
func (fixedMemory) Spend(int64)    {}

type fakeMemory struct {
	spare func() int64
	spend func(int64)
}

func (m fakeMemory) Spare() int64      { return m.spare() }
func (m fakeMemory) Spend(bytes int64) { m.spend(bytes) }
