package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
)

const (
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
func (c *Cluster) WatchMembers(ctx context.Context) {
	joinedAt := map[string]time.Time{}
	memberAt := time.Now() // when this node was last a member
	check := func() {
		c.adoptExpulsion(ctx)
		roster := c.Members.Roster()
		isExpelled := roster.IsActive() && !roster.Has(c.Node)
		problem, duration := c.Commands.Registry.Health()
		c.Alarms.RaiseOrClear(alarmEtcd, "", roster.IsActive() && !isExpelled && problem != "" && duration > etcdAlarmDelay,
			problem+". Guests still run and fail over, but none can be created or get a new replica")
		memberProblem := c.Commands.Registry.MemberProblem()
		c.Alarms.RaiseOrClear(alarmEtcdMember, "", memberProblem != "" && roster.IsActive() && !isExpelled, memberProblem)
		if !isExpelled {
			memberAt = time.Now()
		} else if !slices.ContainsFunc(c.Guests.List(), (*guest.Guest).IsOwner) {
			isVoting := problem == "" && time.Since(memberAt) < memberHandoverTimeout && slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == c.Node })
			isExpelled = !isVoting && c.Leave(ctx) != nil
		}
		c.Alarms.RaiseOrClear(alarmExpelled, "", isExpelled, "the cluster has removed this node; `vmctl cluster leave` makes it a standalone node with its unprotected guests")
		if !roster.IsActive() {
			clear(joinedAt)
			return
		}
		for _, node := range c.Members.Peers() {
			if joinedAt[node].IsZero() {
				joinedAt[node] = time.Now()
			}
			silence := min(c.Presence.Silence(node), time.Since(joinedAt[node]))
			c.Peer.SetContactLost(node, silence > requestTimeout, fmt.Sprintf("%s has been unreachable for %v", node, silence.Round(time.Second)))
		}
	}
	if c.Members.Roster() == nil {
		check() // an earlier agent may have left the cluster, but not cleared the alarms
		c.Members.AwaitRoster(ctx)
	}
	task.Every(ctx, placementInterval, check)
}

// adoptExpulsion removes this node from its own roster if another node has refused it as expelled. A node that was
// off during its removal gets no newer roster, because nobody talks to it.
func (c *Cluster) adoptExpulsion(ctx context.Context) {
	roster := c.Members.Roster()
	if !c.Members.WasRefusedAsExpelled() || !roster.IsActive() || !roster.Has(c.Node) {
		return
	}
	next := *roster
	next.Version++
	next.Expel(c.Node)
	if err := c.AdoptRoster(ctx, &next); err != nil {
		c.Log.Warn("cannot store that the cluster has removed this node", "error", err)
	}
}

// describeGrown fills in what the lease core of a pair would report.
func (c *Cluster) describeGrown(out *api.Cluster, roster *records.Roster) {
	lease := c.Core.LeaseDuration()
	timing := ha.DefaultLeaseTiming()
	timing.Lease = lease
	out.Grown, out.ReprotectAfterSeconds = true, roster.ReprotectAfter.Seconds()
	out.LeaseSeconds, out.TakeoverSeconds = lease.Seconds(), timing.LeaseExpiryWait().Seconds()
	if len(roster.Members) > 2 || roster.Witness != "" {
		out.Mode = string(ha.ModeWitness)
	}
	if record, _ := c.Members.MembershipAndTLSIdentity(); roster.Witness != "" {
		w, _ := record.Witness(ha.NodeID(roster.Witness))
		silence, isReachable := c.Commands.ThirdVotes.WitnessSilence()
		if out.Witness = (&api.Witness{Name: w.Name, Addr: w.Addr, Reachable: isReachable}); silence < time.Since(c.Presence.Started) {
			out.Witness.SeenAgo = new(silence.Seconds())
		}
	}
	out.Etcd = &api.EtcdStatus{Members: []string{}}
	if out.Etcd.Problem, _ = c.Commands.Registry.Health(); roster.External != nil {
		out.Etcd.URLs = roster.External.URLs
	}
	for _, m := range roster.Etcd {
		if !m.Learner {
			out.Etcd.Members = append(out.Etcd.Members, m.Node)
		}
	}
	slices.Sort(out.Etcd.Members)
	for i := range out.Members {
		m := &out.Members[i]
		info, _ := c.RecordSyncer.PeerInfo(m.Name)
		if m.Name == c.Node {
			info.EndedSeats, info.Votes, info.Labels = c.Commands.ThirdVotes.EndedSeats(), c.Votes.SeatCount(out.ID), c.Labels
		} else if last := c.Presence.Of(m.Name).LastSeen(); last.IsZero() {
			m.Reachable = false
		} else {
			m.Reachable, m.SeenAgo = c.Presence.IsPresent(m.Name), new(time.Since(last).Seconds())
		}
		m.EndedSeats, m.Votes, m.Labels = info.EndedSeats, info.Votes, info.Labels
	}
}
