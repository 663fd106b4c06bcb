package service

import (
	"cmp"
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/clock"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/host"
)

// view describes a guest as this node sees it.
func (c *GuestCommands) view(ctx context.Context, g *guest.Guest) api.VM {
	v := viewBrief(ctx, c, g, queryState)
	if now := g.State(); v.PID != 0 && now.IsRunning() {
		v.Addresses = guestAddresses(g.Spec(), now.Machine().Addresses.NICs())
	}
	return v
}

// reasonTakingOver is shown for a stopped guest until its new owner has turned the replica into the
// guest's own disks. The source of an offline migration compares this text, so it must not change.
const reasonTakingOver = "this node is taking it over"

// viewBrief is like view without the IP addresses, which require reading the kernel's whole
// neighbour table.
func viewBrief(ctx context.Context, c *GuestCommands, g *guest.Guest, query stateQuery) api.VM {
	now := g.State()
	spec := now.Record().Spec
	v := api.VM{
		Name: spec.Name, UUID: g.ID, State: string(vm.StateStopped), Reason: now.FailureReason(), Owner: string(now.Owner()), Epoch: now.Epoch(),
		Node: c.Node, Run: now.ShouldRun(), Home: spec.Recovery.Home, CPUs: spec.CPUs, CPUModel: host.DescribeCPUModel(spec.CPU), Virtio: spec.Virtio, Memory: spec.Memory.String(), Spec: vm.WithExplicitNICFilters(shownSpec(g)),
		Protection: api.Protection{Level: spec.Protection.Level, IntervalSeconds: spec.Protection.IntervalSeconds, ResyncRate: int64(spec.Protection.ResyncRate),
			Degraded: spec.Protection.Degraded, LatencySeconds: spec.Protection.LatencySeconds, MaxSlowdown: spec.Protection.MaxSlowdown},
		SerialLog: g.Layout.SerialLogPath(), Restarts: len(now.RestartTimes()), Kept: c.viewDivergedDisks(g), Promote: promotionAdvice(ctx, c, g), Filling: viewInstantRestore(now),
	}
	v.Protection.Configured, v.Protection.FastFailover = configuredLevel(now.Record(), spec.Protection.Level), spec.Protection.FastFailover
	v.Description, v.Labels, v.Template, v.Devices = spec.Description, spec.Labels, spec.Template, viewDevices(spec, nil)
	if c.BackupStatus != nil {
		v.Backup = c.BackupStatus(g.ID)
	}
	if !now.IsOwner() {
		v.State, v.SerialLog = api.StateUnknown, ""
		if now.IsUnseated() {
			if spec.Protection.Level != vm.ProtectNone {
				v.Replica = &api.Replica{Node: c.standbyOf(now), State: api.StateUnknown}
			}
			return v
		}
		v.Replica = &api.Replica{
			Node: c.Node, State: "standby", SyncedSequence: now.CheckpointSequence(),
			Standby: now.StandbyStatus().State, StandbyReason: now.StandbyStatus().Reason, Fallback: c.viewFallback(g),
		}
		return v
	}
	v.Disks = c.viewDisks(g)
	if now.LeaseDeadline() != 0 {
		v.Lease = &api.Lease{Required: now.LeaseDeadline() != guard.NoLeaseDeadline}
		if v.Lease.Required {
			v.Lease.RemainingSeconds = float64(now.LeaseDeadline()-guard.BoottimeNS()) / 1e9
		}
	}
	if now.IsRunning() {
		c.viewMachine(ctx, g, now.Machine(), query, &v)
		v.Booted = !now.Machine().StartedByPreviousAgent && now.Machine().ResumedConnections == nil && now.Machine().PostCopy == nil
	}
	if v.Protection.FastFailover {
		v.Protection.FastFailoverReason = c.whyNoFastFailover(ctx, g, v)
		v.Protection.FastFailoverInForce = v.Protection.FastFailoverReason == ""
	}
	start := c.Planner.GuestRecoveryStatus(g.ID)
	v.Recovery = &api.RecoveryStatus{State: start.Phase, Reason: start.Text}
	if !now.IsRunning() && v.Run && v.Reason == "" {
		v.Reason = start.Text
	}
	if !now.IsRunning() && !v.Run && (now.PendingFailover() != nil || now.LocalState().Prepared != 0) { // Prepared != 0: the disks are still a replica, and the failover is about to be reported
		v.Reason = cmp.Or(v.Reason, reasonTakingOver)
	}
	return v
}

// configuredLevel returns the guest's own protection level if a migration has raised it to level, and otherwise "".
func configuredLevel(record records.Guest, level string) string {
	if own := record.OwnProtection().Level; record.Migration != nil && record.Spec.Protection.Level == level && own != level {
		return own
	}
	return ""
}

func (c *GuestCommands) viewMachine(ctx context.Context, g *guest.Guest, m *state.Machine, query stateQuery, v *api.VM) {
	ctx, cancel := context.WithTimeout(ctx, stateQueryTimeout)
	defer cancel()
	v.PID, v.QMPSocket, v.Reason = m.Guard().QEMUPID(), g.Layout.AgentQMPSocket(), ""
	v.State, v.GuestAgent, v.Arriving = api.StateUnknown, viewAgent(m.GuestClockSyncer), viewPostCopy(g, m)
	v.Devices = viewDevices(g.Spec(), m.Devices.Load())
	if g.Spec().Display == vm.DisplayVNC {
		v.VNCSocket = g.Layout.VNCSocket()
	}
	if lost := g.State().DiskHealth().SharedLost; lost != "" { // QEMU's monitor may wait for the storage
		v.State, v.Reason = string(vm.StateIOError), "it is paused until its shared storage is back: "+lost
	} else {
		query(ctx, m, v)
	}
	if v.Protection.Level != vm.ProtectNone {
		c.viewProtection(g, m, v)
	}
}

const reasonFailoverWithheld = "its older vmctl would lose acknowledged writes in a failover, so there is none until the migration has ended"

func (c *GuestCommands) viewProtection(g *guest.Guest, m *state.Machine, v *api.VM) {
	partner := c.partnerOf(g.ID)
	peerInfo, _ := c.RecordSyncer.PeerInfo(partner)
	standby, now := peerInfo.Standbys[g.ID], g.State()
	replica := viewReplica(now, c.Core.IsReachable(partner))
	replica.Lacks = cmp.Or(peerInfo.MissingPrerequisites[g.ID], c.sharedDiskMismatch(g.Spec()), c.peerUplinkLoss(g.Spec()), now.DiskHealth().SharedLost)
	if g.Primary.WithholdsFailover(now.Record()) {
		replica.Lacks = cmp.Or(replica.Lacks, reasonFailoverWithheld)
	}
	replica.Node, replica.Standby, replica.StandbyReason, replica.Fallback = partner, standby.State, standby.Reason, c.viewFallback(g)
	if g.Spec().Protection.ResumesOnFailover() {
		compat := now.QEMUCompatCheckResult()
		replica.Trial = &compat
	}
	if c.Members.IsGrown() {
		replica.ThirdVote, replica.NoThirdVote = c.viewThirdVote(g)
		if node, seed := g.Primary.SeedProgress(); node != "" {
			replica.Seed = &api.ReplicaSeed{Node: node, Progress: seed.ResyncProgress(), RemainingSeconds: seed.ResyncTimeLeft(time.Now()).Seconds()}
		}
	}
	v.Replica = &replica
	if median, p99, buffered := g.Primary.Output.PacketDelay(); buffered {
		v.Protection.Output = &api.OutputBufferingStats{MedianMS: milliseconds(median), P99MS: milliseconds(p99), DroppedBytes: g.Primary.Output.DroppedBytes()}
	}
	v.Protection.Now = v.Covered()
	v.Verified = g.Primary.LastVerification()
	if now.Protector() == nil {
		return
	}
	tracking := now.Protector().DirtyPageTracking()
	v.Protection.DirtyTracking, v.Protection.BufferBytes, v.Protection.Strain = tracking.Name, now.Protector().PageBufferBytes(), now.Protector().SlowCheckpointReason()
	if tracking.Reason != nil {
		v.Protection.DirtyTrackingReason = events.JoinLines(tracking.Reason.Error())
	}
	if last := now.Protector().LastCheckpoint(); last.Sequence != 0 {
		v.Checkpoint = &api.Checkpoint{
			Epoch: m.Epoch, Sequence: last.Sequence, Time: api.Time{Time: last.Time},
			PauseMS: milliseconds(last.Pause), Bytes: last.Bytes,
		}
		age := time.Since(last.Time).Seconds()
		v.RPOSeconds, v.Replica.SyncedSequence = &age, last.Sequence
	}
}

// viewThirdVote returns the third vote of a guest that this node owns, and why it would not decide a failover now, or "".
func (c *GuestCommands) viewThirdVote(g *guest.Guest) (voter, problem string) {
	core, err := c.Core.GuestStatus(context.Background(), g.ID)
	voter = c.Members.ReplaceWitnessIDsWithNames(string(core.Cluster.Witness))
	switch {
	case err != nil || len(core.Guests) == 0 || voter == "":
		return "", "its pair has no third vote"
	case !lease.IsVoterReachable(core, core.WitnessLastSeen):
		return voter, "its third vote " + voter + " does not answer"
	case core.Guests[0].Arbiter != core.Cluster.Witness:
		return voter, "its third vote " + voter + " is not in force yet"
	}
	return voter, ""
}

// viewReplica describes the peer's replica as far as the owner's own state tells.
func viewReplica(now state.State, peerReachable bool) api.Replica {
	status := replication.ReplicaStatus(now, peerReachable)
	view := api.Replica{State: string(status.State), Reason: status.Reason, Progress: status.Progress, RemainingSeconds: status.RemainingSeconds, Bootable: status.IsBootable}
	if now.Protector() == nil {
		return view
	}
	view.Resync, view.Verifying, view.IgnoresFlushes = viewResync(status.Disks), now.ActiveReplicaVerification(), status.Disks.PeerIgnoresFlushes
	if log := now.Protector().ActivityLogStatus(); log != nil {
		view.ActivityLog = &api.ActivityLog{HotBytes: log.HotExtentBytes, LimitBytes: now.Record().Spec.Protection.ActivityLogHotSetBytes(), Reason: log.InactiveReason}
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

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// viewPostCopy returns the progress of an incoming post-copy migration, or nil if all memory has
// arrived.
func viewPostCopy(g *guest.Guest, m *state.Machine) *api.PostCopyProgress {
	memory := g.State().LocalState().PostCopy
	if m.PostCopy == nil || memory == nil {
		return nil
	}
	received, total := m.PostCopy.Progress()
	return &api.PostCopyProgress{From: memory.From, Progress: float64(received) / float64(max(total, 1))}
}

// viewAgent returns the status of the guest agent.
func viewAgent(k *clock.GuestClockSyncer) *api.GuestAgent {
	if k == nil {
		return nil
	}
	status := k.GuestAgentStatus()
	view := &api.GuestAgent{Answers: status.Responding, Reason: events.JoinLines(status.Reason)}
	if !status.LastSeen.IsZero() {
		behind := status.Behind.Seconds()
		view.Seen, view.ClockBehindSeconds = &api.Time{Time: status.LastSeen}, &behind
	}
	return view
}

// viewFallback returns the earlier state from which the guest would start if its out-of-sync
// replica were promoted, or nil if there is nothing to report. It works on both nodes.
func (c *GuestCommands) viewFallback(g *guest.Guest) *api.ReplicaFallbackState {
	now := g.State()
	fallback, ok := replication.LastConsistentState(&now)
	if now.IsOwner() {
		peerInfo, _ := c.RecordSyncer.PeerInfo(c.partnerOf(g.ID))
		fallback, ok = peerInfo.Fallbacks[g.ID]
		ok = ok && now.ReplicationPhase() != state.Synced && !replication.ReplicaStatus(now, c.Core.IsReachable(c.partnerOf(g.ID))).IsBootable && now.Record().Spec.Protection.Level != vm.ProtectNone
	}
	if !ok {
		return nil
	}
	view := &api.ReplicaFallbackState{To: fallback.To, Bytes: fallback.Bytes, Unflushed: fallback.Unflushed}
	if !fallback.Time.IsZero() {
		age := time.Since(fallback.Time).Seconds()
		view.Time, view.AgeSeconds = &api.Time{Time: fallback.Time}, &age
	}
	return view
}
