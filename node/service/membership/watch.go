package membership

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/task"
)

const (
	// watchInterval is how often the members and their pairs are checked.
	watchInterval = 500 * time.Millisecond
	// alarmEtcd is active while changes of a grown cluster are impossible.
	alarmEtcd = "etcd-unavailable"
	// alarmExpelled is active on a node that was removed, and has not left the cluster yet.
	alarmExpelled = "node-expelled"
	// alarmEtcdMember is active while this node's etcd member cannot run.
	alarmEtcdMember = "etcd-member-failed"
	// memberHandoverTimeout is how long a removed node keeps its etcd member, which may be needed to vote for its own removal.
	memberHandoverTimeout = 30 * time.Second
	// etcdAlarmDelay outlasts an election and the restart of a member.
	etcdAlarmDelay = 15 * time.Second
)

// WatchMembers raises the alarms of a grown cluster about its nodes and etcd, until ctx is done.
func (s *Service) WatchMembers(ctx context.Context) {
	joinedAt := map[string]time.Time{}
	memberAt := time.Now() // when this node was last a member
	check := func() {
		s.adoptExpulsion(ctx)
		roster := s.Peers.Members.Roster()
		isExpelled := roster.IsActive() && !roster.Has(s.Node)
		problem, duration := s.registry.Health()
		s.Alarms.RaiseOrClear(alarmEtcd, "", roster.IsActive() && !isExpelled && problem != "" && duration > etcdAlarmDelay,
			problem+". Guests still run and fail over, but none can be created or get a new replica")
		memberProblem := s.registry.MemberProblem()
		s.Alarms.RaiseOrClear(alarmEtcdMember, "", memberProblem != "" && roster.IsActive() && !isExpelled, memberProblem)
		if !isExpelled {
			memberAt = time.Now()
		} else if !slices.ContainsFunc(s.Guests.List(), (*guest.Guest).IsOwner) {
			isVoting := problem == "" && time.Since(memberAt) < memberHandoverTimeout && slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == s.Node })
			isExpelled = !isVoting && s.Leave(ctx) != nil
		}
		s.Alarms.RaiseOrClear(alarmExpelled, "", isExpelled, "the cluster has removed this node; `vmctl cluster leave` makes it a standalone node with its unprotected guests")
		if !roster.IsActive() {
			clear(joinedAt)
			return
		}
		for _, node := range s.Peers.Names() {
			if joinedAt[node].IsZero() {
				joinedAt[node] = time.Now()
			}
			silence := min(s.Peers.Silence(node), time.Since(joinedAt[node]))
			s.Peers.Monitor.SetContactLost(node, silence > service.RequestTimeout, fmt.Sprintf("%s has been unreachable for %v", node, silence.Round(time.Second)))
		}
	}
	if s.Peers.Members.Roster() == nil {
		check() // an earlier agent may have left the cluster, but not cleared the alarms
		s.Peers.Members.AwaitRoster(ctx)
	}
	task.Every(ctx, watchInterval, check)
}

// adoptExpulsion removes this node from its own roster if another node has refused it as expelled. A node that was
// off during its removal gets no newer roster, because nobody talks to it.
func (s *Service) adoptExpulsion(ctx context.Context) {
	roster := s.Peers.Members.Roster()
	if !s.Peers.Members.WasRefusedAsExpelled() || !roster.IsActive() || !roster.Has(s.Node) {
		return
	}
	next := *roster
	next.Version++
	next.Expel(s.Node)
	if err := s.adopter.AdoptRoster(ctx, &next); err != nil {
		s.Log.Warn("cannot store that the cluster has removed this node", "error", err)
	}
}
