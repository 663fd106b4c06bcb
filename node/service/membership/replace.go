package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm/wait"
)

// This file gives the name of a node to a new host.

// removePeer shuts out the host of a pair's other node.
func (s *Service) removePeer(ctx context.Context, node string) (api.Cluster, error) {
	if err := s.Peers.Members.ShutOutPeer(node); err != nil {
		return api.Cluster{}, err
	}
	s.invalidateStoppedReplicas()
	s.Journal.Record(events.Warning, "node-removed", "", "the host of node "+node+" was removed from the cluster")
	s.awaitKeys(ctx, node)
	view, err := s.reporter.Cluster(ctx)
	view.Exposed = s.exposures(node)
	view.Warnings = append(view.Warnings, fmt.Sprintf("node %s is listed as unreachable until a new host joins under that name", node))
	view.Warnings = append(view.Warnings, s.describeStrandedGuests(node)...)
	return view, err
}

// checkPeerIsGone refuses a host that asks for the name of a pair's other node while that one answers.
func (s *Service) checkPeerIsGone(ctx context.Context, request transport.JoinRequest) error {
	peer, _ := s.Peers.Members.Peer()
	if peer.Name != request.Node || !s.Peers.IsReachable(peer.Name) || s.Peers.Members.Probe(ctx, peer.Name) != nil {
		return nil
	}
	return &wire.RefusedError{Code: string(api.Conflict), Message: fmt.Sprintf("this cluster already has a node named %s, and it answers. "+
		"If this host replaces it, first power it off. Otherwise set another `name` in /etc/vmctl/vmctl.yaml, and restart the agent", peer.Name)}
}

// checkPeerOwnsNoReplica refuses a host that asks for the name of a pair's other node while a guest of that node has all its writes
// only here. That host may bring older disks, which would overwrite the replica, and a promotion is refused once it answers.
func (s *Service) checkPeerOwnsNoReplica(ctx context.Context, request transport.JoinRequest) error {
	pairs, err := s.core.Pairs(ctx)
	for _, pair := range pairs {
		if slices.ContainsFunc(pair.Guests, func(g ha.GuestStatus) bool {
			return string(g.Owner) == request.Node && request.Node != s.Node && !g.Gone && !g.Outdated && g.Level != ha.LevelNone
		}) {
			// The sender has not shown its token yet, so the guests are not named.
			return &wire.RefusedError{Code: string(api.Conflict), Message: fmt.Sprintf("protected guests still belong to the former host of node %s. "+
				"On node %s, find them with `vmctl vm ls`, and first run `vmctl ha promote NAME --confirm-peer-off` for each", request.Node, s.Node)}
		}
	}
	return err
}

// readmit gives the name of a removed node to the host that asks for it.
//
// The new host knows nothing of its predecessor's seats, and would renew the lease of a node that has missed the end of one. Every
// member must therefore have caught up first.
func (s *Service) readmit(ctx context.Context, roster *records.Roster, member records.RosterMember) error {
	const alternative = "Or set another `name` in /etc/vmctl/vmctl.yaml on this host, and restart its agent."
	if nodes := s.Peers.NotAnswering(ctx); len(nodes) > 0 {
		return api.Errorf(api.Unreachable, "the name %s can be used again only while every node answers, but %s does not",
			member.Name, strings.Join(nodes, ", ")).WithHint("Start or remove those nodes. " + alternative)
	}
	for _, g := range s.Guests.List() {
		if p := g.State().Record().Placement; p != nil && g.OwnerName() == member.Name && g.HasConfiguredProtection() && roster.Has(p.Partner) {
			return api.Errorf(api.Conflict, "%s still belongs to the former host of node %s", g.Name(), member.Name).
				WithHint("Run `vmctl ha promote %s --confirm-peer-off` on node %s. %s", g.Name(), p.Partner, alternative)
		}
	}
	record, _ := s.Peers.Members.MembershipAndTLSIdentity()
	for _, installation := range roster.Installations {
		record.Joins = max(record.Joins, installation)
	}
	roster.Readmit(member, record.Joins+1)
	return nil
}

// etcdChangeTime outlasts the change of etcd's members that follows a removal, and is shorter than a joining host waits.
const etcdChangeTime = 3 * time.Second

// updateRosterSoon repeats a change while etcd is unavailable. A failed attempt may have taken effect.
func (s *Service) updateRosterSoon(ctx context.Context, change func(*records.Roster) error) error {
	for began := time.Now(); ; {
		var refusal error
		err := s.registry.UpdateRoster(ctx, func(roster *records.Roster) error { refusal = change(roster); return refusal })
		if err == nil || refusal != nil || time.Since(began) > etcdChangeTime || !wait.Sleep(ctx, 200*time.Millisecond) {
			return err
		}
	}
}
