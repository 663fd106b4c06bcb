package status

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm/specs"
)

// HA returns the state of the lease protocol as this node sees it.
func (s *Service) HA(ctx context.Context) (api.HAStatus, error) {
	cluster, _ := s.reporter.Cluster(ctx)
	core, err := s.core.GuestStatus(ctx, "")
	if err != nil {
		return api.HAStatus{}, err
	}
	status := api.HAStatus{Node: s.Node, Mode: cmp.Or(cluster.Mode, string(core.Cluster.Mode)), Witness: cluster.Witness, Guests: []api.HAGuest{}}
	for i := range cluster.Members {
		if cluster.Members[i].Name != s.Node {
			status.Peers = append(status.Peers, cluster.Members[i])
		}
	}
	if len(status.Peers) == 1 {
		status.Peer = &status.Peers[0]
	}
	if !cluster.Grown {
		status.Peers = nil
	}
	for _, g := range s.Guests.List() {
		if core, err = s.core.GuestStatus(ctx, g.ID); err != nil {
			return api.HAStatus{}, err
		}
		status.Guests = append(status.Guests, s.haGuest(g, core))
	}
	return status, nil
}

func (s *Service) haGuest(g *guest.Guest, core ha.LeaseCoreStatus) api.HAGuest {
	v := s.viewer.View(context.Background(), g)
	out := api.HAGuest{VM: v.Name, Owner: v.Owner, Epoch: v.Epoch, Run: v.Run, Protection: v.Protection.Level, Lease: v.Lease}
	verdict := g.State().LeaseVerdict()
	out.Verdict, out.Reason = string(verdict.Verdict), currentReason(verdict, v.Owner, core)
	s.topology.Current().DescribeLease(g, core, &out)
	for _, k := range core.Guests {
		if string(k.Guest) == g.ID {
			out.Outdated = k.Outdated
			if k.LastGranted != 0 {
				seconds := float64(core.Now-k.LastGranted) / 1e9
				out.LastRenewal = &seconds
			}
		}
	}
	return out
}

// Why explains why a guest does or does not run on this node.
func (s *Service) Why(ctx context.Context, guestName string) (api.FailoverExplanation, error) {
	g, err := s.Guests.Lookup(guestName)
	if err != nil {
		return api.FailoverExplanation{}, err
	}
	now := g.State()
	spec := now.Record().Spec
	core, err := s.core.GuestStatus(ctx, g.ID)
	if err != nil {
		return api.FailoverExplanation{}, err
	}
	why := api.FailoverExplanation{
		VM: spec.Name, Verdict: string(now.LeaseVerdict().Verdict), Reason: currentReason(now.LeaseVerdict(), g.OwnerName(), core),
		Isolation: describeIsolation(spec), Fallback: s.viewer.viewFallback(g), Promote: s.viewer.promotionAdvice(ctx, g), History: []api.Event{},
	}
	if start := s.planner.GuestRecoveryStatus(g.ID); now.IsOwner() {
		why.Recovery = &api.RecoveryStatus{State: start.Phase, Reason: start.Text}
	}
	if err := s.topology.Current().ExplainPlacement(ctx, g, core, &why); err != nil {
		return why, err
	}
	for _, note := range []string{s.removalNote(g), s.maintenanceNote(g), s.uplinks.Note(g), diskFailureNote(g), migrationNote(g)} {
		if note != "" {
			why.Reason = strings.TrimPrefix(why.Reason+"; "+note, "; ")
		}
	}
	s.Journal.Flush()
	for event, err := range s.Journal.Events(ctx, api.EventFilter{VM: why.VM}) {
		if err != nil {
			return why, err
		}
		why.History = append(why.History, event)
		if len(why.History) > maxWhyEvents {
			why.History = why.History[1:]
		}
	}
	return why, nil
}

// currentReason returns the text that explains why this node does or does not run a guest. If this
// node is waiting for the owner's lease to expire, the text is built anew, because the stored one
// would always say that the owner was seen 0.0 s ago.
func currentReason(verdict ha.DecisionExplanation, owner string, core ha.LeaseCoreStatus) string {
	if verdict.Verdict != ha.LeaseAlive || core.PeerLastSeen == 0 {
		return verdict.Reason
	}
	return fmt.Sprintf("not taking over: %s may run it until it has been unreachable for %.1f s, and was last seen %.1f s ago",
		owner, time.Duration(core.FailureTimeout).Seconds(), time.Duration(core.Now-core.PeerLastSeen).Seconds())
}

// maxWhyEvents is how many of a guest's latest events Why returns.
const maxWhyEvents = 50

// describeIsolation describes what happens to a guest of this node when its lease expires.
func describeIsolation(spec specs.Spec) string {
	switch {
	case spec.Protection.Level == specs.ProtectNone:
		return "not protected: the guest needs no lease and keeps running when its node is cut off from all others"
	case spec.Isolation == specs.OnLeaseExpiryKill:
		return "stop: when its lease ends, the guest is stopped here. It boots when it has a lease again"
	}
	return "freeze: when its lease ends, the guest is frozen here. It continues when it has a lease again"
}

// maintenanceNote describes how maintenance or shutdown of its owner or partner affects a guest, or returns
// "".
func (s *Service) maintenanceNote(g *guest.Guest) string {
	absence, inMaintenance := s.Peers.DescribeAbsence(s.Peers.PartnerOf(g.ID)), s.Self.InMaintenance()
	switch own := g.IsOwner(); {
	case own && absence != "":
		return fmt.Sprintf("%s: guests cannot be switched over to it, but %s would still fail over to it if this node died", absence, g.Name())
	case !own && inMaintenance && !g.State().IsUnseated():
		return fmt.Sprintf("this node is in maintenance: %s cannot be switched over to it, but %s would still fail over to it if %s died",
			g.Name(), g.Name(), g.OwnerName())
	}
	return ""
}

// migrationNote says what a failover does to a guest that has checkpoints only for its migration, or returns "".
func migrationNote(g *guest.Guest) string {
	switch now := g.State(); {
	case !now.Record().BorrowsCheckpoints():
		return ""
	default:
		return "it is being migrated, and has protection " + now.Record().OwnProtection().Level + ", so a failover boots it from its newest disks"
	}
}

// diskFailureNote describes the failure of a guest's disk on this node, or returns "".
func diskFailureNote(g *guest.Guest) string {
	if failure := g.State().DiskHealth().Failure; failure != "" {
		return "a disk has failed on this node: " + failure + "; see the alarm disk-failed"
	}
	if now := g.State(); now.ReplicaRecoveryPoint().Damage != "" && !now.IsOwner() {
		return "the replica here is damaged, and only node " + g.OwnerName() + " can rebuild it: " + now.ReplicaRecoveryPoint().Damage
	}
	if lost := g.State().DiskHealth().SharedLost; lost != "" {
		return "this node has lost the shared storage: " + lost + "; see the alarm shared-storage-lost"
	}
	if now := g.State(); now.PendingFailover() != nil && now.Record().Spec.HasSharedDisks() {
		return now.FailureReason()
	}
	return ""
}
