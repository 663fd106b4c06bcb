package replication

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// computeRecoveryPoint returns the last consistent state that the local replica can be rolled back to.
func computeRecoveryPoint(ctx context.Context, record records.Guest, replica *checkpoint.Replica) records.ReplicaRecoveryPoint {
	spec, content := record.Spec, replica.DiskConsistency()
	if record.OwnProtection().ResumesOnFailover() && !spec.HasSharedDisks() {
		if status, err := replica.Status(ctx); err == nil && status.Resumable {
			return records.ReplicaRecoveryPoint{To: model.FallbackCheckpoint, Time: time.Unix(0, status.Time), Bytes: content.UndoLogBytes}
		}
	}
	switch {
	case len(spec.LocalDisks()) == 0, content.Consistent && content.Replicating:
		return records.ReplicaRecoveryPoint{}
	case content.Consistent, content.HasPreResyncContent, content.Unflushed:
		return records.ReplicaRecoveryPoint{
			To: model.FallbackDisks, Time: content.Time, Bytes: content.UndoLogBytes, Unflushed: content.Unflushed && !content.HasPreResyncContent,
		}
	}
	return records.ReplicaRecoveryPoint{To: model.FallbackNothing}
}

// refreshRecoveryPoint stores in the guest's state what a failover to the local replica would fall back
// to: a checkpoint, the disks or nothing. It notifies the owner of significant changes, because the
// owner displays the fallback too.
func (s *Secondary) refreshRecoveryPoint(ctx context.Context) {
	var fallback records.ReplicaRecoveryPoint
	current := s.guest.State()
	if current.Replica() != nil {
		fallback = computeRecoveryPoint(ctx, current.Record(), current.Replica())
	} else if damage := s.knownDamage(); damage != nil && current.LocalState().Prepared != 0 {
		fallback = records.ReplicaRecoveryPoint{To: model.FallbackNothing, Damage: events.JoinLines(damage.Error())}
	}
	previous := current.ReplicaRecoveryPoint()
	if fallback == previous {
		return
	}
	s.guest.SetReplicaRecoveryPoint(fallback)
	if fallback.To != previous.To || fallback.Damage != previous.Damage || (fallback.To == model.FallbackDisks && !fallback.Time.Equal(previous.Time)) {
		s.host.Peers.TriggerSync()
	}
}

// LastConsistentState returns the last consistent state that the local replica can be rolled back
// to. ok is false if this node owns the guest or there is no fallback to report.
func LastConsistentState(guestState *state.State) (fallback records.ReplicaRecoveryPoint, ok bool) {
	return guestState.ReplicaRecoveryPoint(), !guestState.IsOwner() && guestState.ReplicaRecoveryPoint().To != ""
}

// hostCheckInterval is how often the host is checked for a guest's prerequisites. Bridges and their
// ports can change at any time.
const hostCheckInterval = 2 * time.Second

// watchPrerequisites calls RecheckHostPrerequisites periodically until ctx is canceled.
func (s *Secondary) watchPrerequisites(ctx context.Context) {
	for ctx.Err() == nil {
		_, changed := s.guest.Watch()
		s.RecheckHostPrerequisites()
		if now := s.guest.State(); now.IsStoppedAndIdle() && now.MissingHostPrerequisites() == "" {
			awaitChange(ctx, changed, nil)
		}
		wait.Sleep(ctx, hostCheckInterval)
	}
}

// RecheckHostPrerequisites determines what this host is missing to run the guest with its
// current spec. It stores the result in the guest's state and notifies the owner of a change.
func (s *Secondary) RecheckHostPrerequisites() {
	spec, missing := s.guest.Spec(), ""
	if err := s.host.Runner.Platform.CheckPrerequisites(spec); err != nil {
		// Strip the prefix: the text is shown on the owner, where "this host" would mislead.
		missing = events.JoinLines(strings.TrimPrefix(err.Error(), vm.ErrMissingPrerequisite.Error()+": "))
	} else if failure, _ := s.storageFailure.Load().(string); failure != "" {
		missing = failure
	} else if problem := s.Shared.problem(); problem != "" {
		missing = problem
	} else if unmounted := s.unmountedDisk(); unmounted != "" {
		missing = unmounted
	} else if unencrypted := s.missingEncryption(); unencrypted != "" {
		missing = unencrypted
	} else if slices.ContainsFunc(spec.NICs, func(n specs.NIC) bool { return n.Type == specs.NICBridge }) {
		if localUplinked, err := network.BridgesWithUplink(); err == nil {
			firewalled, _ := network.BridgesBlockedByFirewall() // an unreadable firewall is not reported as a problem
			owner := s.host.Peers.Info(s.partner())
			missing = cmp.Or(findIsolatedNIC(spec, owner.UplinkedBridges, localUplinked, firewalled),
				findNICWithoutIPv6(spec, owner.IPv6Bridges, network.IPv6UnblockAdvice))
		}
	}
	if s.guest.State().MissingHostPrerequisites() == missing {
		return
	}
	s.guest.SetMissingHostPrerequisites(missing)
	s.host.Peers.TriggerSync()
}

// findIsolatedNIC describes the first NIC that would be cut off on this host, or returns "". A NIC
// is cut off if its bridge has an uplink on the owner but none here, or if the local firewall
// blocks the bridge.
func findIsolatedNIC(spec specs.Spec, ownerUplinked, localUplinked, firewalled []string) string {
	for i, nic := range spec.NICs {
		switch {
		case nic.Type != specs.NICBridge:
		case slices.Contains(ownerUplinked, nic.Bridge) && !slices.Contains(localUplinked, nic.Bridge):
			return fmt.Sprintf("nic %d: the guest would be unreachable there, because the bridge %s has no uplink: %s",
				i, nic.Bridge, network.BridgeUplinkAdvice)
		case slices.Contains(firewalled, nic.Bridge):
			return fmt.Sprintf("nic %d: the guest would be unreachable there, because the firewall of that host drops traffic across the bridge %s: %s",
				i, nic.Bridge, network.FirewallUnblockAdvice(nic.Bridge))
		}
	}
	return ""
}

// findNICWithoutIPv6 describes the first NIC that has IPv6 on the owner, and would lose it to the local firewall, or returns "".
func findNICWithoutIPv6(spec specs.Spec, ownerHasIPv6 []string, unblockAdvice func(bridge string) string) string {
	for i, nic := range spec.NICs {
		if nic.Type != specs.NICBridge || !slices.Contains(ownerHasIPv6, nic.Bridge) {
			continue
		}

		advice := unblockAdvice(nic.Bridge)
		if advice != "" {
			return fmt.Sprintf("nic %d: the guest would lose IPv6 there, because the firewall of that host drops it across the bridge %s: %s", i, nic.Bridge, advice)
		}
	}
	return ""
}

// syncAfterSilence is how long the owner may be silent before this node prepares to claim its guests. It is
// shorter than any lease.
const syncAfterSilence = 400 * time.Millisecond

// syncBeforeClaim makes the replica durable once its owner is silent, and keeps the lease core from claiming the guest
// until then. If this host lost power after a claim, it would otherwise return as the owner of disks that lack writes.
func (s *Secondary) syncBeforeClaim(report func(ha.StandbyReplicaReport), candidate ha.StandbyReplicaReport, isKernelSilent bool) {
	rep := s.guest.State().Replica()
	if !candidate.Ready || rep == nil || rep.AreDisksSynced() || !isKernelSilent && time.Since(s.partnerLastSeen()) < syncAfterSilence {
		report(candidate)
		return
	}
	unsynced := candidate
	unsynced.Ready = false
	report(unsynced)
	if err := rep.SyncDisks(); err != nil || rep.DiskConsistency().Unflushed { // another goroutine's sync may have received the error
		s.guest.Log.Warn("cannot make the replica durable", "error", err)
		return
	}
	report(candidate)
}

// candidate returns the replica's readiness for failover, in the form that the lease core expects.
func (s *Secondary) candidate(ctx context.Context) ha.StandbyReplicaReport {
	s.dropObsoleteMemory(ctx)
	now := s.guest.State()
	candidate := ha.StandbyReplicaReport{Guest: seat.ID{UUID: s.guest.ID, Number: now.LocalState().Seat}.Guest()}
	switch {
	case hasLeftDisks(&now):
		return s.sourceCandidate(now)
	case now.Replica() == nil:
		return candidate
	case now.LocalState().Seed:
		return s.seedCandidate(now)
	}
	status, err := now.Replica().Status(ctx)
	if err != nil {
		return candidate
	}
	s.ages.observe(status.Time, s.guest.Boot.NowNS())
	rebooted := now.LocalState().BootID != s.guest.Boot.ID()
	s.guest.SetReplicaMemoryLost(rebooted && !status.Resumable || !status.HasMemory && now.Record().OwnProtection().ResumesOnFailover())
	if now.Replica().DiskConsistency().Unflushed { // the disks have lost acknowledged writes
		candidate.Epoch = now.LocalState().Prepared
		return candidate
	}
	if now.Record().Spec.Protection.Level == specs.ProtectRestart || (rebooted || mayBootBeforeCheckpoint(now)) && !status.Resumable {
		// There is no checkpoint, because the protection level is restart, the replica is new, or a
		// reboot of this host erased the memory image. A failover would boot the guest from the
		// replica's disks. The owner tracks whether those are in sync, so only check here that they
		// have a consistent state, which after a reboot must be the current one.
		content := now.Replica().DiskConsistency()
		hasState := len(now.LocalState().Disks) == 0 || content.Consistent || (content.HasPreResyncContent && !rebooted)
		candidate.Epoch = now.LocalState().Prepared
		candidate.Ready = candidate.Epoch != 0 && hasState
		return candidate
	}
	if content := now.Replica().DiskConsistency(); !status.HasMemory && now.Record().OwnProtection().ResumesOnFailover() {
		// The guest has just started or changed, and its owner may have kept the disks in sync; see failoverEligibility.fallBackToBoot.
		candidate.Epoch = now.LocalState().Prepared
		candidate.Ready = len(now.LocalState().Disks) == 0 || content.Consistent || content.HasPreResyncContent
		s.guest.SetReplicaCheckpoint(status.Sequence, status.AllocatedRAMBytes)
		return candidate
	}
	candidate.Ready, candidate.Epoch, candidate.Sequence = status.Resumable, status.Epoch, status.Sequence
	s.guest.SetReplicaCheckpoint(status.Sequence, status.AllocatedRAMBytes)
	return candidate
}
