package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// A guest with protection restart keeps its disk mirrors and their link throughout a migration. Restarting them for the
// level resume would outdate the replica, and the writes until the end of the resync would exist only on this host.

// serveMigrations sends the rounds of such migrations beside the link of disks, until ctx ends or a round fails.
func (s *replicaLink) serveMigrations(ctx context.Context, m *state.Machine, disks *checkpoint.Protector, dial checkpoint.DialFunc) error {
	for !disks.HasCheckpoints() && s.guest.Await(ctx, (*state.State).NeedsRoundsBesideMirrors) == nil {
		if err := s.sendRounds(ctx, m, disks, dial); err != nil || ctx.Err() != nil {
			return err
		}
		s.status.endFirstRound()
	}
	return nil
}

// sendRounds takes checkpoints until the migration has ended. It returns nil if it was aborted, or if ctx has ended.
func (s *replicaLink) sendRounds(ctx context.Context, m *state.Machine, disks *checkpoint.Protector, dial checkpoint.DialFunc) (err error) {
	if s.guest.State().ReplicationPhase() == state.Synced {
		s.status.beginAttempt(state.Resync)
	}
	if err := s.partner.syncRecords(ctx); err != nil {
		return err
	}
	config := s.configurer.protectorConfig(m, specs.ProtectResume, s.protectors.mirroredDisks())
	config.Output, config.FlushGate = nil, nil
	config.Replica = roundsReplica{config.Replica, s.status}
	unlock, err := s.holder.lockCaptures(ctx) // see runProtected
	if err != nil {
		return nil
	}
	rounds, err := disks.WithCheckpoints(config)
	if err == nil {
		s.guest.SetProtector(rounds)
	}
	if unlock(); err != nil {
		return err
	}
	defer func() {
		s.guest.SetProtector(disks)
		if err := rounds.Close(); err != nil {
			s.guest.Log.Warn("cannot release the guest's memory after its migration", "error", err)
		}
	}()
	ctx, abort := context.WithCancel(ctx)
	defer task.Start(ctx, func(ctx context.Context) {
		defer abort()
		_ = s.guest.Await(ctx, func(now *state.State) bool { return !now.NeedsRoundsBesideMirrors() })
	})()
	if err = rounds.ReplicateCheckpoints(ctx, dial, s.interval); ctx.Err() != nil && !errors.Is(err, checkpoint.ErrSwitchedOver) {
		return nil
	}
	return err
}

// roundsReplica is the replica's state for the protector of the rounds. Only the link of the disks marks it in sync.
type roundsReplica struct {
	checkpoint.ReplicaState
	status interface{ endFirstRound() }
}

func (r roundsReplica) MarkInSync(context.Context) error {
	r.status.endFirstRound()
	return nil
}

// MigrationThrottler controls how fast a guest's disks and memory are copied to the partner.
type MigrationThrottler struct {
	guest *state.Guest
	host  *Service
}

func (p MigrationThrottler) current() checkpoint.MigrationThrottle {
	if throttle := p.guest.State().MigrationThrottle(); throttle != nil {
		return *throttle
	}
	return checkpoint.MigrationThrottle{}
}

// UpdateThrottle modifies the throttling of the guest's migration. It does nothing if no migration
// is running.
func (p MigrationThrottler) UpdateThrottle(change func(*checkpoint.MigrationThrottle)) {
	p.guest.UpdateMigrationThrottle(change)
}

// diskRate is called for each batch of a resync. It returns the lowest of the guest's resync rate, its migration bandwidth and what
// guests of a higher priority leave it, or 0 for no limit.
func (p MigrationThrottler) diskRate() int64 {
	configured := lowerLimit(int64(p.guest.Spec().Protection.ResyncRate), p.current().Rate)
	return lowerLimit(configured, p.host.resyncs.limitOfBatch(p.guest.State(), time.Now()))
}

// lowerLimit returns the lower of two limits, of which 0 means none.
func lowerLimit(a, b int64) int64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}
