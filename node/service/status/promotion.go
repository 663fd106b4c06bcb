package status

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/service/topology"
	"vmctl/vm/localtime"
	"vmctl/vm/specs"
)

// promotionAdvice returns the command that forces a guest to run on this node, and what that would
// lose. It applies to a guest that appears to be down and will not fail over automatically, and to a
// stopped one that no other command could take over. It returns nil if no such promotion is needed or possible.
func (s *Viewer) promotionAdvice(ctx context.Context, g *guest.Guest) *api.ManualFailoverAdvice {
	now := g.State()
	isNeeded := needsManualPromotion
	if !now.ShouldRun() {
		isNeeded = s.cannotTakeOverStopped
	}
	var damage error
	if !now.IsOwner() && !s.Peers.IsReachable(now.OwnerName()) {
		damage = g.Secondary.DamageToAccept(ctx)
	}
	if damage != nil { // no wait leads to a failover
		isNeeded = func(core ha.LeaseCoreStatus, _ ha.GuestID) bool { return hasNodeAlarm(core, ha.AlarmPeerLost) }
	}
	// An unprotected guest has a copy here only from its migration until the destination has confirmed that.
	hasCopy := now.Record().Spec.Protection.Level != specs.ProtectNone || !now.ShouldRun() && now.LocalState().SwitchedOver != nil
	isShutOut := s.Peers.IsExpelled(s.Node) || !s.Peers.IsTrusted()
	if !hasCopy || now.IsUnseated() || isShutOut || !now.ShouldRun() && (now.IsOwner() || s.Peers.IsReachable(now.OwnerName())) {
		return nil
	}
	core, err := s.core.GuestStatus(ctx, g.ID)
	partner := s.Peers.PartnerOf(g.ID)
	if err != nil || partner == "" || !isNeeded(core, ha.GuestID(g.ID)) {
		return nil
	}
	cluster, err := s.reporter.Cluster(ctx)
	if err != nil {
		return nil
	}
	i := slices.IndexFunc(core.Guests, func(s ha.GuestStatus) bool { return string(s.Guest) == g.ID })
	if i < 0 {
		return nil
	}
	plan, isPossible := s.topology.Current().PlanPromotion(ctx, g, core.Guests[i].GuestRecord)
	if !isPossible {
		return nil
	}
	advice := promoteCommand(plan, cluster.Etcd, g.Name(), partner)
	advice.Node, advice.CutOff = s.Node, isolationWarning(core, s.Node, partner)
	if now.IsOwner() {
		advice.Cost = ownerPromotionCost(g.Name(), partner, now.IsRunning(), now.IsReplicaOutdatedConfirmed())
		return advice
	}
	if s.Guests.CheckPromotable(g) != nil {
		return nil // there is no replica that the command would accept
	}
	if damage != nil {
		advice.Command += service.AcceptLossFlag
		advice.Cost = fmt.Sprintf("%s gets the images of a damaged replica as they are, and may have lost any data: %s. "+
			"Do it only if %s is lost for good. If it returns nevertheless, its disks are kept as diverged disks",
			g.Name(), events.JoinLines(damage.Error()), partner)
		return advice
	}
	if !now.ShouldRun() && !core.Guests[i].Run && now.ReplicaRecoveryPoint().To != api.FallbackNothing {
		advice.Cost = fmt.Sprintf("%s stays stopped, and moves to %s with the disks that are there", g.Name(), s.Node)
		if core.Guests[i].Outdated {
			advice.Cost += ". They may lack its latest changes on " + partner
		}
		return advice
	}
	fallback, _ := replication.LastConsistentState(&now)
	var lastSeen time.Time
	if core.PeerLastSeen != 0 && !core.Guests[i].Outdated {
		lastSeen = time.Now().Add(-time.Duration(core.Now - core.PeerLastSeen))
	}
	advice.Cost = replicaPromotionCost(g.Name(), partner, fallback, core.Guests[i].Outdated, lastSeen, time.Now())
	return advice
}

// promoteCommand returns the command that carries out a plan. etcd is nil in a pair.
func promoteCommand(plan topology.PromotionPlan, etcd *api.EtcdStatus, guestName, partner string) *api.ManualFailoverAdvice {
	advice := &api.ManualFailoverAdvice{Command: service.PromoteCommandLine(guestName), PeerOff: partner}
	for _, node := range plan.Off {
		if node != partner {
			advice.Command += " --confirm-off " + node
			advice.AlsoOff = append(advice.AlsoOff, node)
		}
	}
	if !plan.RemovesHosts {
		return advice
	}

	advice.Command += " --remove-off-hosts"
	advice.RemovesHosts, advice.KeepsEtcd = true, plan.HasEtcd
	if !plan.HasEtcd && len(etcd.URLs) > 0 { // a promotion does not give up an external etcd
		advice.Command = registry.RebuildCommandLine(plan.Off) + " && " + advice.Command
	}
	return advice
}

// adoptPartnersAdvice lets a node outside the pair of a guest, whose owner does not answer, name the commands that would work.
func (s *Viewer) adoptPartnersAdvice(ctx context.Context, g *guest.Guest, v *api.VM) {
	now := g.State()
	partner := s.StandbyOf(now)
	if !now.IsUnseated() || v.Replica == nil || peerapi.IsFromPeer(ctx) || s.Peers.IsReachable(v.Owner) || !s.Peers.IsReachable(partner) {
		return
	}
	theirs, err := peerapi.Call(ctx, s.Peers, partner, func(peer *api.Client, ctx context.Context) (api.VM, error) { return peer.VM(ctx, g.ID) })
	if err != nil {
		return
	}

	v.Actions, v.Refusals = theirs.Actions, theirs.Refusals
	if theirs.Promote != nil {
		v.Promote = theirs.Promote
		v.Promote.Node, v.Promote.Command = partner, strings.ReplaceAll(v.Promote.Command, "vmctl ", "vmctl --node "+partner+" ")
	}
}

// isolationWarning returns a warning if this node reaches neither the partner nor the third vote, or "".
// In that case its own network has most likely failed, and the guests are still running on the
// partner.
func isolationWarning(core ha.LeaseCoreStatus, node, partner string) string {
	if core.Cluster.Witness == "" || !hasNodeAlarm(core, ha.AlarmPeerLost) || !hasNodeAlarm(core, ha.AlarmWitnessLost) {
		return ""
	}
	return fmt.Sprintf("%s reaches neither %s nor the witness, so it may be %s that is cut off", node, partner, node)
}

// ownerPromotionCost describes what a guest loses if an operator forces it to run on this node, its
// last known owner, without a lease. partnerOutdated means that the partner's replica is durably marked
// outdated, so the partner cannot have taken over. Otherwise the partner may have done so, and its copy
// will replace this node's when it returns.
func ownerPromotionCost(name, partner string, frozen, partnerOutdated bool) string {
	cost := name + " boots from its own disks, and loses nothing that it had written"
	if frozen {
		cost = name + " resumes where it was frozen, and loses nothing"
	}
	if partnerOutdated {
		return cost
	}
	return fmt.Sprintf("%s, unless it has run on %s since. In that case %s has the newer data: "+
		"power on %s instead, because it stops this copy when it returns", cost, partner, partner, partner)
}

// needsManualPromotion reports whether only an operator can get a guest running. That is so in two
// cases:
//   - The guest's lease has expired, and neither the partner nor the third vote is left to renew it.
//   - The guest's owner is unreachable, and a persistent condition blocks the failover.
func needsManualPromotion(core ha.LeaseCoreStatus, id ha.GuestID) bool {
	raised := func(kind ha.AlarmKind) bool {
		return slices.Contains(core.Alarms, ha.AlarmStatus{Kind: kind, Guest: id})
	}
	if raised(ha.AlarmLeaseExpired) {
		return hasNodeAlarm(core, ha.AlarmPeerLost) && (core.Cluster.Witness == "" || hasNodeAlarm(core, ha.AlarmWitnessLost))
	}
	if !raised(ha.AlarmNotTakenOver) {
		return false
	}
	i := slices.IndexFunc(core.Guests, func(s ha.GuestStatus) bool { return s.Guest == id })
	return i >= 0 && service.BlocksFailoverPersistently(core.Guests[i].Verdict)
}

// cannotTakeOverStopped reports whether a command could not take a stopped guest over from its lost owner.
func (s *Viewer) cannotTakeOverStopped(core ha.LeaseCoreStatus, id ha.GuestID) bool {
	i := slices.IndexFunc(core.Guests, func(s ha.GuestStatus) bool { return s.Guest == id })
	if i < 0 || !hasNodeAlarm(core, ha.AlarmPeerLost) || core.Guests[i].NextStandby != "" {
		return false
	}
	return guest.NeedsPromotionIfStopped(core, core.Guests[i])
}

func hasNodeAlarm(core ha.LeaseCoreStatus, kind ha.AlarmKind) bool {
	return slices.Contains(core.Alarms, ha.AlarmStatus{Kind: kind})
}

// replicaPromotionCost describes what a guest loses if an operator forces it to run from this
// node's replica. outdated means that the owner went on writing without the replica. lastSeen is
// when the owner was last reachable, or zero if that is unknown or the replica was outdated by
// then.
func replicaPromotionCost(name, owner string, from records.ReplicaRecoveryPoint, outdated bool, lastSeen, now time.Time) string {
	stateTime := from.Time
	if stateTime.IsZero() {
		stateTime = lastSeen
	}
	at := localtime.Format(stateTime) + ", " + now.Sub(stateTime).Round(time.Second).String() + " ago"
	if from.To == api.FallbackCheckpoint && !lastSeen.IsZero() && !outdated {
		at = fmt.Sprintf("%s, %.1f s before %s became unreachable", localtime.Format(stateTime), max(0, lastSeen.Sub(stateTime).Seconds()), owner)
	}
	switch {
	case from.To == api.FallbackCheckpoint:
		return fmt.Sprintf("%s continues as it was at %s. What it did after that is lost", name, at)
	case from.To == api.FallbackNothing:
		return fmt.Sprintf("%s boots from disks that mix old and new data, because a copy was under way. "+
			"Expect damaged files, and do it only if %s is lost for good", name, owner)
	case stateTime.IsZero():
		return fmt.Sprintf("%s boots from its disks as they were when %s was last reachable. "+
			"What was in its memory is lost, and what it wrote after that", name, owner)
	case from.Unflushed:
		return fmt.Sprintf("%s boots from its disks as they were at %s, when this host went down. "+
			"What was in its memory is lost, and what it wrote after that "+
			"and up to a second before: let it check its file systems", name, at)
	}
	return fmt.Sprintf("%s boots from its disks as they were at %s. What was in its memory is lost, and what it wrote after that", name, at)
}
