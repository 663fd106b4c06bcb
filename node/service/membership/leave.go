package membership

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Leave removes this node from its cluster. The other nodes are not notified, because leaving must work
// when they are permanently gone. This node forgets their guests, so that they do not
// appear in the next cluster it joins.
func (s *Service) Leave(ctx context.Context) error {
	defer s.capacity.LockAdmission()()
	record, id := s.Peers.Members.MembershipAndTLSIdentity()
	if id == nil {
		return api.Errorf(api.Conflict, "leave the cluster: this node is not in a cluster").WithHint("There is nothing to do.")
	}
	isTrusted := s.Peers.IsTrusted()
	if isTrusted && record.Roster.IsActive() && len(s.Peers.Reachable()) > 0 {
		return api.Errorf(api.Conflict, "leave the cluster: the other nodes depend on this one").
			WithHint("Run `vmctl node maintenance on` here, and then `vmctl cluster remove %s` on another node.", s.Node)
	}
	if isTrusted && record.Roster.IsActive() {
		if s.awaitStartupGrace(ctx); ctx.Err() != nil {
			return ctx.Err()
		}
	}
	peers := s.Peers.Names()
	warnings, err := s.LeaveWarnings()
	if err != nil {
		return err
	}
	foreign, err := s.forgetCluster(ctx)
	if err != nil {
		return err
	}
	for _, node := range peers {
		if err := s.Peers.Monitor.Forget(node); err != nil {
			return err
		}
	}
	s.Journal.Record(events.Warning, "cluster-left", "", "left cluster "+record.Identity.ClusterName)
	for _, text := range warnings {
		s.Journal.Record(events.Warning, "setting-replaced", "", text)
	}
	for _, g := range foreign {
		g.MarkLeftCluster()
	}
	if err := s.Peers.Members.Gate().Reset(); err != nil {
		return err
	}
	for _, g := range foreign {
		select {
		case <-g.Removal.CleanupDone():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// LeaveWarnings says what Leave would do with the cluster's settings.
func (s *Service) LeaveWarnings() ([]string, error) {
	keys, isAtOnce, err := s.Peers.Members.PreviewLeave()
	if err != nil {
		return nil, fmt.Errorf("leave the cluster: list its settings: %w", err)
	}

	list := strings.Join(keys, ", ")
	switch {
	case len(keys) == 0:
		return nil, nil
	case isAtOnce:
		return []string{"this node has discarded its copy of the cluster's settings and backup keys, which the other nodes keep: " + list}, nil
	}
	return []string{"this node keeps these settings only until it founds or joins another cluster: " + list +
		". `vmctl apply --dump` writes them as files. The keys of the backup targets stay on this host"}, nil
}

// awaitStartupGrace waits until this node's unprotected guests may run. An agent that has just started
// first gives the other nodes time to answer, and such a guest would count as lost meanwhile.
func (s *Service) awaitStartupGrace(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, ha.DefaultLeaseTiming().StartupPeerWait+time.Second)
	defer cancel()
	for _, g := range s.Guests.List() {
		if !g.HasConfiguredProtection() {
			_ = g.Await(ctx, func(now *state.State) bool { return !now.IsOwner() || now.HasLease() })
		}
	}
}

// forgetCluster deletes this node's cluster membership and its records of the other nodes' guests, and
// returns those guests. Records from other nodes are not accepted meanwhile, so that the guests do not
// reappear.
func (s *Service) forgetCluster(ctx context.Context) (foreign []*guest.Guest, err error) {
	defer s.Peers.Syncer.SuspendPeerRecordMerges()()
	if !s.Peers.IsTrusted() { // any of the guests may run elsewhere
		foreign = s.Guests.List()
		return foreign, s.becomeStandalone(ctx, foreign)
	}
	for _, g := range s.Guests.List() {
		// In a grown cluster, a guest without a lease may run elsewhere, so it counts as another node's.
		now := g.State()
		isLost := s.Peers.Members.IsGrown() && (!now.IsOwner() || !now.HasLease())
		if isLost && (now.IsOwner() || g.HasConfiguredProtection() && !now.IsUnseated()) {
			return nil, api.Errorf(api.Conflict, "leave the cluster: this node may have the only copy of %s", g.Name()).
				WithHint("If the other nodes are lost for good, run `vmctl cluster rebuild`, remove them with `vmctl cluster remove`, "+
					"and run `vmctl ha promote %s`. "+
					"If the cluster has removed this node, connect it to a member, so that it learns of that.", g.Name())
		}
		if err := s.checkCanLeave(g); err != nil && !isLost {
			return nil, err
		}
		if !now.IsOwner() || isLost {
			foreign = append(foreign, g)
		}
	}
	return foreign, s.becomeStandalone(ctx, foreign)
}

// becomeStandalone reconfigures the lease core, which decides where guests may run, for a single
// node. A running core cannot drop the other nodes' guests, so the core is reloaded without them, as
// after an agent restart. The reload is safe because the new core grants no lease until all earlier
// ones have expired. The remaining guests are unprotected and need no lease.
func (s *Service) becomeStandalone(ctx context.Context, foreign []*guest.Guest) error {
	for _, g := range foreign { // first, because nothing tells whose they are after a crash
		if err := g.Metadata.LabelAsLeft(); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("leave the cluster: record that %s belongs to another node: %w", g.Name(), err)
		}
	}
	var failed error
	err := s.core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) {
		alone := ha.ClusterConfig{
			Gen: core.Status().Cluster.Gen + 1, By: ha.NodeID(s.Node),
			Nodes: [2]ha.NodeID{ha.NodeID(s.Node)}, Mode: ha.ModeNone,
		}
		if failed = s.Self.Update(func(r *cluster.LocalNodeRecord) { r.Boot++ }); failed != nil {
			return
		}
		if failed = s.Peers.Members.Leave(alone, guestIDs(foreign)); failed == nil {
			failed = s.adopter.reloadCore()
		}
	})
	return errors.Join(err, failed)
}

func guestIDs(guests []*guest.Guest) (list []string) {
	for _, g := range guests {
		list = append(list, g.ID)
	}
	return list
}

// checkCanLeave returns an error if g is protected, because its protection depends on its partner.
func (s *Service) checkCanLeave(g *guest.Guest) error {
	name, owner := g.Name(), g.OwnerName()
	switch {
	case g.Spec().Protection.Level == specs.ProtectNone:
		return nil
	case g.IsOwner():
		return api.Errorf(api.Conflict, "leave the cluster: %s is protected by %s", name, s.DescribePartner(g.ID)).
			WithHint("First run `vmctl vm set %s --protection none`. The guest keeps running.", name)
	}
	return api.Errorf(api.Conflict, "leave the cluster: this node has the replica of %s, which node %s owns", name, owner).
		WithHint("First run `vmctl vm set %s --protection none`. "+
			"If node %s is lost and will not come back, fail the guest over with `vmctl ha promote %s --confirm-peer-off`.", name, owner, name)
}

// RemoveNode expels a node from a grown cluster, or shuts out the dead host of a pair.
func (s *Service) RemoveNode(ctx context.Context, node string, confirmOff bool) (api.Cluster, error) {
	attempt := "remove node " + node
	_, isMember := s.Peers.Members.Member(node)
	isUp := slices.Contains(s.Peers.SyncAll(ctx), node) || s.Peers.Members.IsGrown() && s.Peers.IsReachable(node)
	isUp = isUp && !s.Peers.IsRevoked(node)
	tooOld := s.Peers.CheckNotTooOld(node)
	var owned, replicated []string
	lastCopy := ""  // a guest whose only reachable copy is on that node
	dependent := "" // a guest whose only lease may come from that node's third vote
	for _, g := range s.Guests.List() {
		p := g.State().Record().Placement
		if p != nil && g.ShouldRun() && g.HasConfiguredProtection() && s.Peers.Silence(p.Owner)+s.Peers.Silence(p.Partner) > 0 {
			dependent = g.Name()
		}
		if p := g.State().Record().Placement; g.OwnerName() == node {
			owned = append(owned, g.Name())
		} else if p != nil && p.Partner == node && g.HasConfiguredProtection() {
			if replicated = append(replicated, g.Name()); !g.IsOwner() && !s.Peers.IsReachable(g.OwnerName()) {
				lastCopy = g.Name()
			}
		}
	}
	switch {
	case s.Peers.Members.Identity() == nil:
		return api.Cluster{}, cluster.NotInClusterError(attempt)
	case !s.Peers.Members.IsTrusted():
		return api.Cluster{}, api.Errorf(api.Unsafe, "%s: the cluster does not accept this node's state directory", attempt).WithHint("See `vmctl status`.")
	case !isMember:
		return api.Cluster{}, api.Errorf(api.NotFound, "no node is named %.70q", node).WithHint("`vmctl cluster status` lists them.")
	case node == s.Node:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: that is this node", attempt).WithHint("Run the command on another node.")
	case tooOld != nil && !s.Peers.IsRevoked(node):
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it answers, and may run guests: %v", attempt, tooOld).
			WithHint("To remove it without an upgrade, power it off for good, and then give --confirm-off.")
	case isUp && !s.Peers.Members.IsGrown():
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it answers, and a pair can remove only a host that is off", attempt).
			WithHint("See `vmctl cluster leave --help`.")
	case isUp && confirmOff:
		return api.Cluster{}, api.Errorf(api.Unsafe, "%s: it answers, so it is not off", attempt)
	case isUp && (len(owned) > 0 || s.Peers.Monitor.MemberState(node) != api.MemberMaintenance):
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it must be in maintenance and own no guest, but owns %d", attempt, len(owned)).
			WithHint("Run `vmctl --node %s node maintenance on`.", node)
	case isUp && dependent != "":
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: a node of %s is unreachable, so that guest may need this one as its witness", attempt, dependent).
			WithHint("Wait until the guest is protected again, or first remove the unreachable node.")
	case isUp && lastCopy != "":
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it has the last copy of %s, whose owner is unreachable", attempt, lastCopy).
			WithHint("First move that guest to another node with `vmctl migrate %s --to NODE`.", lastCopy)
	case !isUp && !confirmOff:
		return api.Cluster{}, api.Errorf(api.Unsafe, "%s: it does not answer, and may still run guests", attempt).
			WithHint("Make sure that the host is off and stays off, then give --confirm-off.")
	}
	if !s.Peers.Members.IsGrown() {
		return s.removePeer(ctx, node)
	}
	exposed := s.exposures(node)
	var warnings []string
	var err error
	if isUp && len(s.Peers.Names()) > 1 {
		if warnings, err = s.prepareRemoval(ctx, node); err != nil {
			return api.Cluster{}, service.Prefixed(attempt, err)
		}
	}
	err = updateRoster(ctx, s.Base, s.registry, attempt, func(roster *records.Roster) error {
		if len(roster.Members) <= 2 && isUp { // the last survivor must be able to remove all others, or it could never promote its replicas
			return api.Errorf(api.Conflict, "a cluster needs two nodes").
				WithHint("First add its replacement. Or use `vmctl cluster shrink` and then `vmctl cluster leave`.")
		}
		roster.Expel(node)
		return nil
	})
	if err != nil {
		return api.Cluster{}, err
	}
	s.Journal.Record(events.Warning, "node-removed", "", "node "+node+" was removed from the cluster")
	if !isUp { // a host that answers is revoked once it has left etcd
		if err := s.Peers.Members.Revoke(node); err != nil {
			return api.Cluster{}, service.Prefixed("node "+node+" is removed, but not revoked yet", err)
		}
	}
	s.awaitKeys(ctx, node)
	s.awaitEtcdWithout(ctx, node)
	view, err := s.afterChange(ctx)
	view.Warnings, view.Exposed = append(view.Warnings, warnings...), exposed
	view.Warnings = append(view.Warnings, s.describeStrandedGuests(node)...)
	if len(replicated) > 0 {
		view.Warnings = append(view.Warnings, "until they have new replicas, these guests are unprotected: "+strings.Join(replicated, ", "))
	}
	return view, err
}

// awaitEtcdWithout gives etcd's leader the time to remove a node's member, so that the command's result does not list it.
func (s *Service) awaitEtcdWithout(ctx context.Context, node string) {
	ctx, cancel := context.WithTimeout(ctx, etcdChangeTime)
	defer cancel()
	for {
		changed := s.Peers.Members.Changed()
		roster := s.Peers.Members.Roster()
		if !roster.IsActive() || !slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == node }) {
			return
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// describeStrandedGuests says how to recover each guest that a removed node still owns.
func (s *Service) describeStrandedGuests(node string) (texts []string) {
	for _, g := range s.Guests.List() {
		if g.OwnerName() == node {
			texts = append(texts, fmt.Sprintf("node %s owned %s. %s", node, g.Name(), s.AdviseRecovery(g)))
		}
	}
	return texts
}

// etcdSettleTimeout is how long a removal waits for etcd's members to be added or promoted.
const etcdSettleTimeout = 15 * time.Second

// prepareRemoval makes sure that the cluster loses neither etcd nor a snapshot with a node that still answers.
func (s *Service) prepareRemoval(ctx context.Context, node string) (warnings []string, _ error) {
	for began := time.Now(); !registry.HasQuorumWithout(s.Peers.Members.Roster(), node, s.Peers.Silence); wait.Sleep(ctx, watchInterval) {
		if time.Since(began) > etcdSettleTimeout || ctx.Err() != nil {
			return nil, api.Errorf(api.Conflict, "etcd would have no quorum without it").
				WithHint("`vmctl cluster status` lists etcd's members. " +
					"First start or remove the unreachable nodes, or wait until other nodes have become members.")
		}
	}
	fetched, err := s.fetchSoleSnapshots(ctx, node)
	if err != nil {
		return nil, api.Errorf(api.Failed, "save the snapshots that only it has: %v", err).
			WithHint("Run the command on a node with more free space, or delete those snapshots with `vmctl snapshot rm`.")
	}
	if fetched > 0 {
		warnings = append(warnings, fmt.Sprintf("the snapshots that only node %s had (%d) were copied to node %s", node, fetched, s.Node))
	}
	return warnings, nil
}
