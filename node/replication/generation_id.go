package replication

import (
	"context"
	"fmt"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// A takeover that undoes something that others may have seen gives the guest a new VM generation ID, and stores it before the
// guest runs. In doubt the ID changes: that costs a domain controller a resync, whereas a missed change corrupts its directory.
//
// QEMU takes the ID only at its start. The standby of a guest with protection resume therefore waits with a fresh ID, and is
// restarted with the present one before a switchover. A standby with the wrong ID is never used.

const (
	// switchoverPatience is how long a standby keeps the present ID for a switchover that does not come.
	switchoverPatience  = time.Minute
	standbyPollInterval = 20 * time.Millisecond
)

// mayLackWrites reports whether the guest may have run without the disks that it is taken over with.
func mayLackWrites(failover ha.TakeOver) bool {
	return !failover.HasAllWrites && !failover.SourceInSync
}

// resumeRewritesPast reports whether a guest that continues from the checkpoint last may have been seen to run beyond it.
func resumeRewritesPast(own specs.Protection, failover ha.TakeOver, last replica.Checkpoint, rollsBack bool) bool {
	if own.Level == specs.ProtectFT && last.OutputBuffered {
		return false
	}

	isSwitchover := failover.SourceInSync || !own.ResumesOnFailover() // see mayResume
	return rollsBack || !isSwitchover
}

// bootRewritesPast reports whether a guest that boots from its replica has lost more than a power cut would have cost it.
func bootRewritesPast(own specs.Protection, kept records.KeptWrites) bool {
	return kept == records.KeptUnknown || (kept == records.KeptToCheckpoint && own.ResumesOnFailover())
}

// renewGenerationIDIf stores a new ID if the guest's past is rewritten. It prefers the one that the standby waits with.
func (s *Secondary) renewGenerationIDIf(isRewritten bool) error {
	if !isRewritten || !s.guest.Spec().HasGenerationID() {
		return nil
	}

	standby := s.Standby.qemu
	err := s.guest.UpdateRecord(func(r *records.Guest) {
		if standby != nil && standby.generation.isFresh {
			r.RenewedGenerationID = standby.generation.id
		} else {
			r.RenewGenerationID()
		}
	})
	if err != nil {
		return fmt.Errorf("store the new VM generation ID of %s: %w", s.guest.Name(), err)
	}
	return nil
}

// promoteDisksForBoot is promoteDisks for a guest that is not resumed. If the agent dies between the two steps, the next one repeats
// the failover without TakeOver.HasAllWrites.
func (s *Secondary) promoteDisksForBoot(ctx context.Context, epoch uint64) error {
	kept := records.KeptUnknown
	err := s.promoteDisks(ctx, epoch, func(p *records.LocalState) { kept = p.Takeover.Kept })
	if err != nil {
		return err
	}
	err = s.createMissingBoardDisks()
	if err != nil {
		return err
	}
	return s.renewGenerationIDIf(bootRewritesPast(s.guest.State().Record().OwnProtection(), kept))
}

// standbyGeneration is the VM generation ID with which a standby was started.
type standbyGeneration struct {
	id      string // empty without the device
	isFresh bool   // the guest has never had it
}

// suits reports whether a standby with this ID is as good as one with wanted.
func (g standbyGeneration) suits(wanted standbyGeneration) bool {
	return g == wanted || (g.isFresh && wanted.isFresh)
}

// failoverRenewsGenerationID reports whether an ordinary failover gives the guest a new ID.
func failoverRenewsGenerationID(record records.Guest) bool {
	return record.Spec.HasGenerationID() && record.OwnProtection().Level == specs.ProtectResume
}

// wantedGeneration returns the ID that the most likely takeover needs.
func (s *Standby) wantedGeneration() standbyGeneration {
	record := s.guest.State().Record()
	announced := s.switchoverAnnouncedAt.Load()
	expectsSwitchover := announced != nil && time.Since(*announced) < switchoverPatience

	if failoverRenewsGenerationID(record) && !expectsSwitchover {
		return standbyGeneration{id: uuid.NewString(), isFresh: true}
	}
	return standbyGeneration{id: record.GenerationID()}
}

// PrepareStandbyForSwitchover has the partner restart its standby with the guest's present ID, while the guest still runs.
func (s *partnerClient) PrepareStandbyForSwitchover(ctx context.Context) {
	now := s.guest.State()
	if !failoverRenewsGenerationID(now.Record()) || now.Record().Spec.NoStandbyReason() != "" {
		return
	}

	err := s.callReplicaCheck(ctx, records.ReplicaCheckRequest{Epoch: now.Epoch(), ExpectsSwitchover: true})
	if err != nil {
		s.guest.Log.Info("the partner's standby is not ready, so the switchover may pause the guest for longer", "error", err)
	}
}

// expectSwitchover answers partnerClient.PrepareStandbyForSwitchover.
func (s *Standby) expectSwitchover(ctx context.Context) error {
	s.switchoverAnnouncedAt.Store(new(time.Now()))
	for !s.hasPresentGenerationID.Load() {
		if !wait.Sleep(ctx, standbyPollInterval) {
			return context.Cause(ctx)
		}
	}
	return nil
}
