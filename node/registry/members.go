package registry

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"

	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// wantedMembers returns the size of etcd for a number of hosts. Two members would only double the
// chance of losing the quorum.
func wantedMembers(hosts int) int {
	switch {
	case hosts < 3:
		return 1
	case hosts < 7:
		return 3
	}
	return 5
}

// HasQuorumWithout reports whether a majority of the embedded etcd's members would be reachable after a node's removal.
func HasQuorumWithout(roster *records.Roster, node string, silence func(node string) time.Duration) bool {
	reachable, voters := countVoters(roster, node, silence)
	return roster.External != nil || 2*reachable > voters
}

// countVoters counts the voting members, apart from that of one node.
func countVoters(roster *records.Roster, except string, silence func(node string) time.Duration) (reachable, all int) {
	for _, m := range roster.Etcd {
		if m.Learner || m.Node == except {
			continue
		}
		all++
		if silence(m.Node) == 0 && roster.Has(m.Node) && !roster.IsOfFormerHost(m) {
			reachable++
		}
	}
	return reachable, all
}

// brokenTimeout is how long a member on a reachable host may fail to answer before it is replaced,
// for example because its data is damaged.
const brokenTimeout = time.Minute

// memberChange names the node whose member is to be added or removed. At most one field is set.
type memberChange struct{ add, remove string }

// planMembers returns the next step towards the wanted members. silence and broken return for how
// long a host has been unreachable, and for how long its member has not answered.
// failures counts how often a host's member had to be removed.
func planMembers(roster *records.Roster, leader string, failures map[string]int, silence, broken func(node string) time.Duration) memberChange {
	spare := ""
	for _, host := range roster.Members {
		isMember := slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == host.Name })
		if (spare == "" || failures[host.Name] < failures[spare]) && silence(host.Name) == 0 && !isMember {
			spare = host.Name
		}
	}
	// Without a spare host, a lost member is still worth removing if that lets etcd survive another loss.
	reachable, voters := countVoters(roster, "", silence)
	mayRemoveLost := spare != "" || (reachable >= 3 && 2*(reachable-1) <= voters)

	surplus, isLearning := "", false
	for _, m := range roster.Etcd {
		if m.Node == leader {
			continue
		}
		isLost := silence(m.Node) > 0 && mayRemoveLost && (m.Learner || silence(m.Node) > roster.ReprotectAfter)
		if !roster.Has(m.Node) || roster.IsOfFormerHost(m) || isLost || silence(m.Node) == 0 && broken(m.Node) > brokenTimeout {
			return memberChange{remove: m.Node}
		}
		if isLearning = isLearning || m.Learner; surplus == "" || silence(m.Node) > 0 {
			surplus = m.Node
		}
	}
	switch wanted := wantedMembers(len(roster.Members)); {
	case len(roster.Etcd) > wanted:
		return memberChange{remove: surplus}
	case len(roster.Etcd) < wanted && !isLearning:
		return memberChange{add: spare}
	}
	return memberChange{}
}

const (
	memberCheckInterval = 500 * time.Millisecond
	// steadyCheckInterval applies while nothing is known to need a change.
	steadyCheckInterval = 10 * time.Second
)

// stepResult says when the next step is due.
type stepResult int

const (
	stepSteady  stepResult = iota // at the next routine check
	stepWaiting                   // in the next round
	stepChanged                   // at once
)

// maintainMembers adds, promotes and replaces etcd's members, one at a time. Only the host of etcd's
// leader acts.
func (r *Registry) maintainMembers(ctx context.Context) {
	answered, failures := map[records.EtcdMember]time.Time{}, map[string]int{}
	var checked *records.Roster
	var checkedAt time.Time
	step := func() (result stepResult) {
		roster := r.Cluster.Roster()
		config, isMember := r.memberConfig(roster)
		isChecked := roster == checked && time.Since(checkedAt) < steadyCheckInterval
		if !isMember || (isChecked && !r.isChangeDue(roster)) {
			return stepSteady
		}

		err := r.do(ctx, roster, func(ctx context.Context, s session) error {
			status, err := s.Status(ctx, config.ClientURL)
			if err != nil || status.Leader != status.Header.MemberId {
				clear(answered)
				return nil
			}
			result, err = r.stepMembers(ctx, s, roster, answered, failures)
			return err
		})
		if err != nil {
			r.Log.Debug("cannot change etcd's members yet", "error", err)
			return stepWaiting
		}
		if result == stepSteady {
			checked, checkedAt = roster, time.Now()
		}
		return result
	}

	task.Every(ctx, memberCheckInterval, func() {
		for result := stepChanged; result == stepChanged; {
			result = step()
		}
	})
}

// isChangeDue asks neither etcd nor another node, so that every member can watch for the moment at which a host counts as lost.
func (r *Registry) isChangeDue(roster *records.Roster) bool {
	isLearning := slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Learner })
	neverBroken := func(string) time.Duration { return 0 }
	return isLearning || planMembers(roster, r.Node, nil, r.Silence, neverBroken) != memberChange{}
}

// stepMembers takes one step. A change goes to etcd's own member list first and to the roster second,
// so the first part repairs an interrupted change.
func (r *Registry) stepMembers(
	ctx context.Context, s session, local *records.Roster, answered map[records.EtcdMember]time.Time, failures map[string]int,
) (stepResult, error) {
	roster, _, err := s.readRoster(ctx, local)
	if err != nil {
		return stepWaiting, err
	}
	list, err := s.MemberList(ctx)
	if err != nil {
		return stepWaiting, err
	}
	actual := map[string]*etcdserverpb.Member{} // by node
	for _, member := range list.Members {
		i := slices.IndexFunc(roster.Etcd, func(m records.EtcdMember) bool { return slices.Contains(member.PeerURLs, peerURL(m.Addr)) })
		if i < 0 {
			_, err := s.MemberRemove(ctx, member.ID)
			return stepChanged, err
		}
		actual[roster.Etcd[i].Node] = member
	}
	learning := false
	for _, m := range roster.Etcd {
		switch member := actual[m.Node]; {
		case member == nil:
			return stepChanged, r.setMember(ctx, m.Node, nil)
		case member.IsLearner:
			_, err := s.MemberPromote(ctx, member.ID) // refused until the learner has caught up
			if err == nil {
				return stepChanged, nil
			}
			learning = true
		case m.Learner:
			m.Learner = false
			return stepChanged, r.setMember(ctx, m.Node, &m)
		}
	}
	if !roster.Has(r.Node) { // this host was removed, so another one must remove its member
		return stepWaiting, r.handOverLeadership(ctx, roster, actual)
	}
	change := planMembers(roster, r.Node, failures, r.Silence, func(node string) time.Duration {
		m := roster.Etcd[slices.IndexFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == node })]
		probe, cancel := context.WithTimeout(ctx, time.Second/2)
		defer cancel()
		if _, err := s.Status(probe, clientURL(m.Addr)); err == nil || answered[m].IsZero() {
			answered[m] = time.Now()
		}
		return time.Since(answered[m])
	})
	for m := range answered {
		if r.Silence(m.Node) > 0 || !slices.Contains(roster.Etcd, m) {
			delete(answered, m)
		}
	}
	switch {
	case change.remove != "":
		r.Log.Info("removing an etcd member", "node", change.remove)
		failures[change.remove]++
		_, err = s.MemberRemove(ctx, actual[change.remove].ID)
	case change.add != "":
		m := records.EtcdMember{Node: change.add, Addr: r.Cluster.AddrOf(change.add), Learner: true, Installation: roster.Installations[change.add]}
		if _, err = s.MemberAddAsLearner(ctx, []string{peerURL(m.Addr)}); err == nil {
			r.Log.Info("adding an etcd member", "node", change.add)
			err = r.setMember(ctx, m.Node, &m)
		}
	case learning:
		return stepWaiting, nil
	default:
		return stepSteady, nil
	}
	return stepChanged, err
}

// setMember replaces a node's etcd member in the roster, or deletes it if member is nil.
func (r *Registry) setMember(ctx context.Context, node string, member *records.EtcdMember) error {
	return r.UpdateRoster(ctx, func(roster *records.Roster) error {
		roster.Etcd = slices.DeleteFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == node })
		if member != nil {
			m := *member
			if m.Learner {
				m.Added = roster.Version
			}
			roster.Etcd = append(roster.Etcd, m)
		}
		return nil
	})
}

// handOverLeadership needs a client of its own, because only the leader accepts the request.
func (r *Registry) handOverLeadership(ctx context.Context, roster *records.Roster, actual map[string]*etcdserverpb.Member) error {
	config, _ := r.memberConfig(roster)
	client, err := r.Etcd.Connect([]string{config.ClientURL}, transport.ServiceClientConfig(ServerName, r.Cluster.Identity))
	if err != nil {
		return err
	}
	defer client.Close()
	for node, member := range actual { // a removed host cannot tell who is reachable; each round starts with a random member
		if roster.Has(node) && !member.IsLearner {
			_, err = client.MoveLeader(ctx, member.ID)
			break
		}
	}
	return err
}

// HasMovedMember reports whether the host of a member has another address now, and etcd does not work at the former one.
func (r *Registry) HasMovedMember(ctx context.Context, addrOf func(node string) string) bool {
	roster := r.Cluster.Roster()
	if !roster.IsActive() { // this node may leave the cluster at any time
		return false
	}

	problem, _ := r.Health()
	return slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool {
		if !roster.Has(m.Node) || roster.IsOfFormerHost(m) || m.Learner || m.Addr == addrOf(m.Node) {
			return false
		}
		return problem != "" || r.do(ctx, roster, func(ctx context.Context, s session) error {
			_, err := s.Status(ctx, clientURL(m.Addr))
			return err
		}) != nil
	})
}
