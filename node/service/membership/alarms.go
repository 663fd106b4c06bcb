package membership

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/api/health"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/vote"
	"vmctl/vm/specs"
)

// LeaseAlarms turns the notices of the lease cores into alarms and events.
type LeaseAlarms struct {
	service.Base
	core *lease.Driver

	delayedAlarms delayedAlarms
	pendingSince  time.Time // since when a pair of a grown cluster has waited for its third vote; belongs to Run
}

// NewLeaseAlarms returns a LeaseAlarms.
func NewLeaseAlarms(base service.Base, core *lease.Driver) *LeaseAlarms {
	return &LeaseAlarms{Base: base, core: core}
}

// modeAlarmDelay is how long a guest may lack its configured tiebreaker (witness or fencing) before
// ha.AlarmTiebreakerPending is raised. Setting up the tiebreaker takes a moment whenever a guest becomes
// protected.
const modeAlarmDelay = 3 * time.Second

// delayedAlarms postpones alarms of the lease protocol that are probably transient. It also
// postpones alarms about a guest that is protected only for the duration of a migration.
type delayedAlarms struct {
	mu   sync.Mutex
	held map[alarmKey]heldAlarm
}

type alarmKey struct {
	kind  ha.AlarmKind
	guest ha.GuestID
}

type heldAlarm struct {
	alarm ha.Alarm
	since time.Time
}

// submit passes an alarm's start or end to raise. If the alarm is starting and hold returns true,
// submit postpones it instead. Any postponed alarm of the same kind and guest is discarded, so a
// condition that ends while postponed never raises an alarm.
func (e *delayedAlarms) submit(a ha.Alarm, now time.Time, hold func(heldAlarm) bool, raise func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.held, alarmKey{a.Kind, a.Guest})
	if pending := (heldAlarm{a, now}); a.On && hold(pending) {
		if e.held == nil {
			e.held = map[alarmKey]heldAlarm{}
		}
		e.held[alarmKey{a.Kind, a.Guest}] = pending
		return
	}
	raise(a)
}

// release calls raise for each postponed alarm for which the predicate hold now returns false.
func (e *delayedAlarms) release(hold func(heldAlarm) bool, raise func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for key, pending := range e.held {
		if !hold(pending) {
			delete(e.held, key)
			raise(pending.alarm)
		}
	}
}

// reset discards all postponed alarms. It is called when the lease state machine is replaced.
func (e *delayedAlarms) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	clear(e.held)
}

// shouldDelayAlarm returns a predicate that reports whether an alarm should be held back.
func (l *LeaseAlarms) shouldDelayAlarm() func(heldAlarm) bool {
	return func(pending heldAlarm) bool {
		switch pending.alarm.Kind {
		case ha.AlarmTiebreakerPending:
			return time.Since(pending.since) < modeAlarmDelay
		case ha.AlarmUnprotected:
			g := l.Guests.Get(string(pending.alarm.Guest))
			return g != nil && (!g.HasConfiguredProtection() ||
				time.Since(pending.since) < initialSyncGrace && isInitialSync(g.State()) && l.isAvailable(l.Peers.PartnerOf(g.ID)))
		}
		return false
	}
}

// initialSyncGrace is how long a newly started guest may lack a usable replica before an alarm is
// raised. Every guest is unprotected for a few seconds after it starts.
const initialSyncGrace = 10 * time.Second

// isInitialSync reports whether a guest's replica is still in its first, so far error-free, sync
// since the guest started on this node. A migrating guest always counts as such, because the
// migration may rebuild the replica and reports its own errors.
func isInitialSync(now state.State) bool {
	isSyncing := slices.Contains([]state.ReplicationPhase{state.Unreplicated, state.Connecting, state.Resync}, now.ReplicationPhase())
	return now.Record().Migration != nil || now.ReplicationPhaseReason() == "" && isSyncing
}

// isAvailable reports whether a node was seen within the last two seconds and has not
// announced maintenance or a shutdown.
func (l *LeaseAlarms) isAvailable(node string) bool {
	return time.Since(l.Peers.LastSeen(node)) < 2*time.Second && l.Peers.DescribeAbsence(node) == ""
}

// OnNotice handles the purely informational output of the lease state machine: alarms, the
// reasons for its decisions, and notices that it has dropped a guest's record.
func (l *LeaseAlarms) OnNotice(action ha.Action) {
	switch a := action.(type) {
	case ha.Alarm:
		a.Text = l.Peers.WithVoterNames(a.Text)
		l.delayedAlarms.submit(a, time.Now(), l.shouldDelayAlarm(), l.raiseCoreAlarm)
	case ha.DecisionExplanation:
		a.Reason = l.Peers.WithVoterNames(a.Reason)
		name := l.Guests.NameOf(a.Guest)
		isSelftest := specs.Spec{Name: name, UUID: string(a.Guest)}.IsSelftestGuest()
		l.Journal.Record(events.Info, "decision", name, a.Reason, health.DecisionDetail(a, isSelftest)...)
		l.Guests.SetLeaseVerdict(a)
	case ha.GuestRemoved:
		l.Guests.MarkRemoved(a.Guest)
	}
}

// raiseCoreAlarm raises or clears an alarm from the lease state machine. The alarm for an
// unreachable peer goes through [cluster.PeerMonitor], which knows whether the peer announced
// maintenance or a shutdown.
func (l *LeaseAlarms) raiseCoreAlarm(a ha.Alarm) {
	if a.Kind == ha.AlarmPeerLost {
		peer, _ := l.Peers.Members.Peer()
		l.Peers.Monitor.SetContactLost(peer.Name, a.On, describeLoss(l.Peers, peer.Name, a.Text))
		return
	}
	if g := l.Guests.Get(string(a.Guest)); a.Kind == ha.AlarmUnprotected && !a.On && g != nil && g.Activity().IsChangingPair() {
		return
	}
	text := a.Text
	if state := l.Peers.DescribeAbsence(l.Peers.PartnerOf(string(a.Guest))); a.Kind == ha.AlarmUnprotected && a.On && state != "" {
		text += ": " + state
	}
	name := l.Guests.NameOf(a.Guest)
	var advice []string
	g := l.Guests.Get(string(a.Guest))
	if a.Kind == ha.AlarmNotTakenOver && a.On && g != nil && l.Peers.IsTrusted() && service.BlocksFailoverPersistently(g.State().LeaseVerdict().Verdict) {
		advice = append(advice, fmt.Sprintf("If host %s is off, and only then, run on %s: %s", g.OwnerName(), l.Node, service.PromoteCommandLine(name)))
		if g.State().ReplicaRecoveryPoint().Damage != "" {
			advice = []string{fmt.Sprintf("The replica is damaged. If host %s is off and lost for good, and only then, run on %s: %s",
				g.OwnerName(), l.Node, service.PromoteCommandLine(name)+service.AcceptLossFlag)}
		}
		if l.Peers.Members.IsGrown() { // the command depends on the other nodes and on etcd
			advice = []string{"`vmctl status` names the command that starts it"}
		}
	}
	l.Alarms.RaiseOrClear(string(a.Kind), name, a.On, text, advice...)
}

// describeLoss keeps a user from waiting for a host that cannot return.
func describeLoss(peers *cluster.Peers, node, text string) string {
	if peers.IsRevoked(node) {
		return "the host of " + node + " is revoked, and must be replaced"
	}
	return text
}

// coreStatus merges the status of all lease cores, for the alarms that an earlier agent has left.
func (l *LeaseAlarms) coreStatus(ctx context.Context) (merged ha.LeaseCoreStatus, err error) {
	pairs, err := l.core.Pairs(ctx)
	if len(pairs) == 1 {
		return pairs[0].LeaseCoreStatus, err
	}
	for _, pair := range pairs {
		merged.Self, merged.Now, merged.Guests = pair.Self, pair.Now, append(merged.Guests, pair.Guests...)
	}
	return merged, err
}

// refreshCoreAlarms updates the texts of the lease state machine's active alarms, which name durations and reasons.
func (l *LeaseAlarms) refreshCoreAlarms(ctx context.Context) {
	if l.Peers.Members.IsGrown() {
		alarms, _ := l.core.NodeAlarms(ctx, func(partner string, thirdVote ha.NodeID) bool {
			voter, _ := vote.Voter(thirdVote)
			return l.Peers.IsExpelled(partner) || l.Peers.IsExpelled(voter)
		})
		for _, a := range alarms {
			if a.Kind == ha.AlarmTiebreakerPending && a.On && l.pendingSince.IsZero() {
				l.pendingSince = time.Now()
			} else if a.Kind == ha.AlarmTiebreakerPending && !a.On {
				l.pendingSince = time.Time{}
			}
			a.On = a.On && (a.Kind != ha.AlarmTiebreakerPending || time.Since(l.pendingSince) > modeAlarmDelay)
			a.Text = l.Peers.WithVoterNames(a.Text)
			l.raiseCoreAlarm(a)
		}
	}
	active := l.Alarms.List()
	if len(active) == 0 {
		return
	}
	_ = l.core.WithCurrentAlarms(ctx, func(a ha.Alarm) {
		name := l.Guests.NameOf(a.Guest)
		if slices.ContainsFunc(active, func(shown api.Alarm) bool { return shown.Kind == string(a.Kind) && shown.VM == name }) {
			a.Text = l.Peers.WithVoterNames(a.Text)
			l.raiseCoreAlarm(a)
		}
	})
}

// Run clears the alarms that an earlier agent has left, raises the postponed ones and refreshes their texts, until ctx is done.
func (l *LeaseAlarms) Run(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) {
		l.Alarms.ClearStaleAfterAgentRestart(ctx, l.coreStatus, l.Guests.NameOf)
	})()
	task.Every(ctx, time.Second, func() {
		l.delayedAlarms.release(l.shouldDelayAlarm(), l.raiseCoreAlarm)
		l.refreshCoreAlarms(ctx)
	})
}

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
		roster := s.Peers.Members.Roster()
		isExpelled := roster.IsActive() && !roster.Has(s.Node)
		problem, duration := s.registry.Health()
		s.Alarms.RaiseOrClear(alarmEtcd, "", roster.IsActive() && !isExpelled && problem != "" && duration > etcdAlarmDelay,
			problem+". Guests still run and fail over, but none can be created or get a new replica. "+s.registry.RepairAdvice())
		memberProblem := s.registry.MemberProblem()
		s.Alarms.RaiseOrClear(alarmEtcdMember, "", memberProblem != "" && roster.IsActive() && !isExpelled, memberProblem)
		if !isExpelled {
			memberAt = time.Now()
		} else if !slices.ContainsFunc(s.Guests.List(), (*guest.Guest).IsOwner) {
			isVoting := problem == "" && time.Since(memberAt) < memberHandoverTimeout &&
				slices.ContainsFunc(roster.Etcd, func(m records.EtcdMember) bool { return m.Node == s.Node })
			isExpelled = !isVoting && s.Leave(ctx) != nil
		}
		s.Alarms.RaiseOrClear(alarmExpelled, "", isExpelled,
			"the cluster has removed this node, so it runs no guest. `vmctl cluster leave` makes it a standalone node, and keeps the guests' files")
		if !roster.IsActive() {
			clear(joinedAt)
			return
		}
		for _, node := range s.Peers.Names() {
			if joinedAt[node].IsZero() {
				joinedAt[node] = time.Now()
			}
			silence := min(s.Peers.Silence(node), time.Since(joinedAt[node]))
			s.Peers.Monitor.SetContactLost(node, silence > service.RequestTimeout,
				describeLoss(s.Peers, node, fmt.Sprintf("%s has been unreachable for %v", node, silence.Round(time.Second))))
		}
	}
	if s.Peers.Members.Roster() == nil {
		check() // an earlier agent may have left the cluster, but not cleared the alarms
		s.Peers.Members.AwaitRoster(ctx)
	}
	task.Every(ctx, watchInterval, check)
}
