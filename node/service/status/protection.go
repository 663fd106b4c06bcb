package status

import (
	"cmp"
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/replication"
	"vmctl/node/replication/mirror"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// whyNoFastFailover returns why a guest that this node owns would not fail over fast now, or "" if it would.
func (s *Viewer) whyNoFastFailover(ctx context.Context, g *guest.Guest, v api.VM) string {
	now, partner := g.State(), s.Peers.PartnerOf(g.ID)
	if why := g.Spec().WhyNoFastFailover(); why != "" || !now.IsRunning() || v.Replica == nil {
		return cmp.Or(why, "the guest does not run")
	}
	if why := cmp.Or(now.WhyNotGated(), v.Replica.Lacks); why != "" {
		return why
	}
	core, err := s.core.GuestStatus(ctx, g.ID)
	switch {
	case err != nil || len(core.Guests) == 0:
		return "its lease record cannot be read"
	case core.Guests[0].FastFailoverObstacle != "":
		return core.Guests[0].FastFailoverObstacle
	}
	_, err = network.SinceLastSegment(nil)
	return whyProbesFail(partner, s.Peers.AnswersProbes(partner), err)
}

// whyProbesFail returns why the probes would not detect a dead host, or "" if they would.
func whyProbesFail(partner string, answers bool, listConnections error) string {
	switch {
	case listConnections != nil:
		return "this host cannot tell a busy link from a dead host (" + listConnections.Error() + "); run `modprobe tcp_diag` here and on node " + partner
	case !answers:
		return "node " + partner + " does not answer probes"
	}
	return ""
}

// lacksOnPartner returns what a guest that this node owns would miss on its partner, or "".
func (s *Viewer) lacksOnPartner(g *guest.Guest) string {
	now := g.State()
	partner := s.Peers.PartnerOf(g.ID)
	mtuLoss := now.Record().BootMTUs.LossOn(s.Peers.Info(partner).Offer, g.Spec(), partner)
	lacks := cmp.Or(s.Peers.PartnerLacks(g.Spec()), mtuLoss, s.storage.SharedDiskMismatch(g.Spec()),
		s.uplinks.LossOnPartner(g.Spec()), now.DiskHealth().SharedLost)
	if damage := s.Peers.Info(partner).Fallbacks[g.ID].Damage; damage != "" {
		return "its replica is damaged, and has yet to be rebuilt: " + damage
	}
	return lacks
}

func (s *Viewer) viewProtection(g *guest.Guest, m *state.Machine, v *api.VM) {
	partner := s.Peers.PartnerOf(g.ID)
	info := s.Peers.Info(partner)
	standby, now := info.Standbys[g.ID], g.State()
	replica := viewReplica(now, s.Peers.IsReachable(partner))
	replica.Lacks = s.lacksOnPartner(g)
	replica.Node, replica.Standby, replica.StandbyReason, replica.Fallback = partner, standby.State, standby.Reason, s.viewFallback(g)
	if g.Spec().Protection.ResumesOnFailover() {
		compat := now.QEMUCompatCheckResult()
		replica.Trial = &compat
	}
	s.topology.Current().DescribeReplica(g, &replica)
	v.Replica = &replica
	median, p99, buffered := g.Primary.Output.PacketDelay()
	if v.Protection.Durable {
		median, p99, buffered = g.Primary.Output.DelayAfterFlush()
	}
	if buffered {
		v.Protection.Output = &api.OutputBufferingStats{
			MedianMS: service.Milliseconds(median), P99MS: service.Milliseconds(p99), DroppedBytes: g.Primary.Output.DroppedBytes(),
		}
	}
	v.Protection.Now = v.Covered()
	v.Protection.DurableInForce = v.Protection.Durable && buffered && v.Protection.Now == specs.ProtectResume
	v.Verified = g.Primary.LastVerification()
	if now.Protector() == nil {
		return
	}
	tracking := now.Protector().DirtyPageTracking()
	v.Protection.DirtyTracking = tracking.Name
	v.Protection.BufferBytes, v.Protection.Strain = now.Protector().PageBufferBytes(), now.Protector().SlowCheckpointReason()
	if now.ReplicationPhase() == state.Synced { // the progress of a closed link is out of date
		v.Protection.Strain = now.Protector().Strain(g.Spec().Protection.CheckpointInterval())
	}
	if tracking.Reason != nil {
		v.Protection.DirtyTrackingReason = events.JoinLines(tracking.Reason.Error())
	}
	if last := now.Protector().LastCheckpoint(); last.Sequence != 0 {
		v.Checkpoint = &api.Checkpoint{
			Epoch: m.Epoch, Sequence: last.Sequence, Time: api.Time{Time: last.Time},
			PauseMS: service.Milliseconds(last.Pause), Bytes: last.Bytes,
		}
		age := time.Since(last.Time).Seconds()
		v.RPOSeconds, v.Replica.SyncedSequence = &age, last.Sequence
	}
}

// viewReplica describes a guest's replica as far as the owner's own state tells.
func viewReplica(now state.State, partnerReachable bool) api.Replica {
	status := replication.ReplicaStatus(now, partnerReachable)
	view := api.Replica{
		State: string(status.State), Reason: status.Reason,
		Progress: status.Progress, RemainingSeconds: status.RemainingSeconds, Bootable: status.IsBootable,
	}
	if now.Protector() == nil {
		return view
	}
	view.Resync, view.Verifying = viewResync(status.Disks), now.ActiveReplicaVerification()
	if log := now.Protector().ActivityLogStatus(); log != nil {
		view.ActivityLog = &api.ActivityLog{
			HotBytes: log.HotExtentBytes, Reason: log.InactiveReason,
			LimitBytes: max(log.LimitBytes, now.Record().Spec.Protection.ActivityLogHotSetBytes()),
		}
	}
	return view
}

// viewResync describes the running resync, or the last resync of the current connection. Without a
// connection it returns the minimum that the next resync has to copy.
func viewResync(s mirror.State) *api.Resync {
	if s.Phase == mirror.Detached {
		return &api.Resync{DirtyBytes: s.Dirty}
	}
	kind := api.ResyncPartial
	if s.Full {
		kind = api.ResyncFull
	}
	return &api.Resync{Kind: kind, TotalBytes: s.Total, ComparedBytes: s.Compared, SentBytes: s.Sent, DirtyBytes: s.Dirty,
		HoleBytes: s.SkippedHoleBytes, BytesPerSecond: int64(s.ResyncRate(time.Now())), Reason: s.FullResyncReason}
}

// viewFallback returns the earlier state from which the guest would start if its out-of-sync
// replica were promoted, or nil if there is nothing to report. It works on the owner and on its partner.
func (s *Viewer) viewFallback(g *guest.Guest) *api.ReplicaFallbackState {
	now := g.State()
	fallback, ok := replication.LastConsistentState(&now)
	if now.IsOwner() {
		partner := s.Peers.PartnerOf(g.ID)
		fallback, ok = s.Peers.Info(partner).Fallbacks[g.ID]
		ok = ok && now.ReplicationPhase() != state.Synced && !replication.ReplicaStatus(now, s.Peers.IsReachable(partner)).IsBootable &&
			now.Record().Spec.Protection.Level != specs.ProtectNone
	}
	if !ok || now.IsUnseated() || fallback.Damage != "" {
		return nil
	}
	view := &api.ReplicaFallbackState{To: fallback.To, Bytes: fallback.Bytes, Unflushed: fallback.Unflushed}
	if !fallback.Time.IsZero() {
		age := time.Since(fallback.Time).Seconds()
		view.Time, view.AgeSeconds = &api.Time{Time: fallback.Time}, &age
	}
	return view
}
