package replication

import (
	"context"
	"fmt"

	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/node/state"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// failoverEligibility decides whether the replica can stay eligible for failover while the guest has no mirrors, and outdates
// it otherwise. A held guest continues only after that is durable.
type failoverEligibility struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
		syncRecords(ctx context.Context) error
		awaitFirstContact(ctx context.Context)
		askReplica(ctx context.Context, request records.ReplicaCheckRequest) (answer records.ReplicaCheckResponse, _ error)
	}
	output interface {
		ruleOutFastFailover(ctx context.Context, epoch uint64) error
		onCheckpointDropped()
	}
	hold interface {
		IsHoldingGuest() bool
		releaseGuest()
	}
}

// mayKeepInSync reports whether the replica is eligible for failover, and a hold could keep it so. Shared disks are
// opened only while the partner cannot take over.
func (s *failoverEligibility) mayKeepInSync(ctx context.Context) bool {
	now := s.guest.State()
	record := now.Record()
	if now.MirroredLevel() == specs.ProtectNone || now.IsReplicaOutdatedConfirmed() || record.Spec.HasSharedDisks() ||
		record.Migration != nil && record.Migration.Protection.Level != record.Spec.Protection.Level || now.LocalState().DiskFailure != "" {
		return false
	}
	status, err := s.host.Leases.GuestStatus(ctx, s.guest.ID)
	return err == nil && len(status.Guests) == 1 && !status.Guests[0].Outdated
}

// mayAdoptInSync reports whether the replica can stay eligible for failover while this agent takes over from the previous one.
// With buffered output the partner drops its checkpoint, because the guest's output would wait until all memory has been compared.
func (s *failoverEligibility) mayAdoptInSync(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	now := s.guest.State()
	if now.Record().Migration != nil || now.LocalState().PostCopy != nil || !s.mayKeepInSync(ctx) {
		return false
	}
	s.partner.awaitFirstContact(ctx)
	if !s.host.Peers.IsReachable(s.partner.ReplicaNode()) || s.partner.syncRecords(ctx) != nil {
		return false
	}
	if now.Record().OwnProtection().Level == specs.ProtectRestart { // the partner knows that level now, and rolls nothing back
		s.output.onCheckpointDropped()
	}
	return !now.MustBufferOutput() || s.fallBackToBoot(ctx) == nil
}

// fallBackToBoot makes a failover boot the guest from the replica's newest writes, until the next checkpoint. No checkpoint
// may be in progress. After an error the replica must be outdated.
func (s *failoverEligibility) fallBackToBoot(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	partner, epoch := s.partner.ReplicaNode(), s.guest.State().Epoch()
	if !s.host.Peers.IsReachable(partner) {
		return fmt.Errorf("node %s is unreachable", partner)
	}
	if err := s.partner.syncRecords(ctx); err != nil {
		return err
	}
	if err := s.output.ruleOutFastFailover(ctx, epoch); err != nil {
		return err
	}
	counter, err := replica.OpenSequenceCounter(sequenceCounterPath(s.guest))
	if err != nil {
		return err
	}
	request := records.ReplicaCheckRequest{Epoch: epoch, DropsCheckpoint: true}
	if request.DropsUpTo, err = counter.Next(0); err != nil {
		return err
	}
	if answer, err := s.partner.askReplica(ctx, request); err != nil {
		return err
	} else if !answer.IsBootable {
		return fmt.Errorf("node %s could not boot the guest from its replica", partner)
	}
	s.output.onCheckpointDropped()
	return nil
}

// markOutdated durably marks the partner's replica as outdated, and then continues a held guest. It first waits while
// the guest's own disks are in trouble, unless the replica is outdated already.
func (s *failoverEligibility) markOutdated(ctx context.Context) error {
	if !s.guest.State().IsReplicaOutdatedConfirmed() {
		if err := awaitHealthyDisks(ctx, s.guest); err != nil {
			return fmt.Errorf("keep the replica in sync while a disk of the guest has failed or hangs: %w", err)
		}
	}
	if err := s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core); err != nil {
		return err
	}
	s.hold.releaseGuest()
	return nil
}

// outdateUnlessHeld must be called before the guest is without mirrors.
func (s *failoverEligibility) outdateUnlessHeld(ctx context.Context) error {
	if s.hold.IsHoldingGuest() {
		return nil
	}
	return s.markOutdated(ctx)
}

// abandonHold outdates the replica of a held guest, which then continues.
func (s *failoverEligibility) abandonHold(ctx context.Context, reason error) {
	if !s.hold.IsHoldingGuest() {
		return
	}
	s.guest.Log.Info("the guest continues with an outdated replica", "reason", reason)
	for err := s.markOutdated(ctx); err != nil && wait.Sleep(ctx, minRetryDelay); {
		err = s.markOutdated(ctx)
	}
}

// isOutdatedIn reports whether the partner's replica is durably marked outdated in the given epoch.
func isOutdatedIn(g *state.Guest, epoch uint64) bool {
	now := g.State()
	return now.IsReplicaOutdatedConfirmed() && now.Epoch() == epoch
}
