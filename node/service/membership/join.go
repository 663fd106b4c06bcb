package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/wait"
)

// Service creates, joins, grows, shrinks and leaves the cluster. It implements api.ClusterManager.
type Service struct {
	service.Base
	core               *lease.Driver
	registry           *registry.Registry
	thirdVotes         *ThirdVotes
	capacity           *capacity.Service
	adopter            *Adopter
	reporter           *Reporter
	fetchSoleSnapshots func(ctx context.Context, node string) (int, error) // copies what only that node has to this one

	changeMu task.Mutex // held while this node grows, shrinks or rebuilds the cluster
	unmerged atomic.Pointer[unmergedRoster]
}

// New returns a Service.
func New(base service.Base, core *lease.Driver, registry *registry.Registry, thirdVotes *ThirdVotes, capacity *capacity.Service,
	adopter *Adopter, reporter *Reporter, fetchSoleSnapshots func(ctx context.Context, node string) (int, error),
) *Service {
	return &Service{
		Base: base, core: core, registry: registry, thirdVotes: thirdVotes, capacity: capacity, adopter: adopter, reporter: reporter,
		fetchSoleSnapshots: fetchSoleSnapshots,
	}
}

// Init creates a cluster with this node as its first member.
func (s *Service) Init(ctx context.Context, clusterName string) (api.Cluster, error) {
	var inherited []string
	err := s.Peers.Members.CreateCluster(clusterName, func(tx *store.Tx) (err error) {
		inherited, err = cluster.DiscardInheritance(tx, "")
		return err
	})
	if err != nil {
		return api.Cluster{}, err
	}

	s.Journal.Record(events.Info, "cluster-made", "", "cluster "+clusterName+" created")
	warnings := s.reportInheritance(inherited)
	view, err := s.reporter.Cluster(ctx)
	view.Warnings = append(view.Warnings, warnings...)
	return view, err
}

// reportInheritance names the settings of a former cluster that this node has discarded.
func (s *Service) reportInheritance(discarded []string) (warnings []string) {
	if len(discarded) == 0 {
		return nil
	}

	text := "this node has discarded the settings of the cluster that it has left: " + strings.Join(discarded, ", ") +
		". Add those that its guests need again. A backup target needs no key for that on this node, " +
		"and a guest that is replicated to a second site waits for that site before it starts"
	s.Journal.Record(events.Warning, "setting-replaced", "", text)
	return []string{text}
}

// NewToken creates a token with which another node can join the cluster.
func (s *Service) NewToken(ctx context.Context) (api.JoinToken, error) {
	token, expires, err := s.Peers.Members.NewJoinToken()
	if parsed, failure := transport.ParseOneTimeToken(token, transport.JoinToken); failure == nil {
		s.Peers.ShareToken(ctx, parsed.Secret)
	}
	return api.JoinToken{Token: token, Expires: api.Time{Time: expires}, Command: transport.CommandForToken(token, transport.JoinToken)}, err
}

// Join adds this node to the cluster of the node at addr.
func (s *Service) Join(ctx context.Context, addr, token string, allowUnencrypted bool) (api.Cluster, error) {
	addr, err := transport.AddrOrFromToken(addr, token, transport.JoinToken)
	if err = cmp.Or(err, transport.CheckAddr(addr, transport.NodePort)); err != nil {
		return api.Cluster{}, api.Errorf(api.Usage, "join: %v", err)
	}
	if token == "" && s.Peers.Any() {
		return s.reconnect(ctx, addr)
	}
	var left []string
	if members := s.Peers.Members; members.Gate().Standing().IsFinal() || members.IsSelfExpelled() {
		left, _ = s.LeaveWarnings() // Leave reports the error
		err = s.Leave(ctx)
	} else if len(s.Peers.Reachable()) < len(s.Peers.Names()) {
		return s.reconnect(ctx, addr)
	}
	if err != nil {
		return api.Cluster{}, err
	}
	mode, warnings, err := s.enter(ctx, addr, token, allowUnencrypted)
	if err != nil {
		return api.Cluster{}, err
	}
	ctx = context.WithoutCancel(ctx) // already a member: finish even if the client left
	if err := s.configureMembers(ctx); err != nil {
		return api.Cluster{}, err
	}
	s.Journal.Record(events.Info, "cluster-joined", "", "joined the cluster through "+addr)
	s.Peers.TriggerSync()
	s.awaitPeer(ctx, mode)
	hasReplaced := !s.Peers.Members.IsGrown() && s.Peers.Members.Keyring().Pins[s.Node].Barred > 0
	if hasReplaced {
		s.awaitKeys(ctx, "")
	}
	view, err := s.reporter.Cluster(ctx)
	if hasReplaced {
		view.Exposed = s.exposures(s.Node)
	}
	view.Warnings = slices.Concat(view.Warnings, left, warnings)
	view.Warnings = append(view.Warnings, s.describeTooOld(ctx)...) // a member's release shows only in its first records
	return view, err
}

// enter makes this node a member and replaces its users, tokens and services with the cluster's.
func (s *Service) enter(ctx context.Context, addr, token string, allowUnencrypted bool) (mode ha.TiebreakerMode, warnings []string, err error) {
	defer s.Peers.Syncer.SuspendPeerRecordMerges()()
	var names []string
	for _, g := range s.Guests.List() {
		names = append(names, g.Name())
	}
	encryption := transport.JoinEncryption{IsStateEncrypted: s.Peers.IsStateEncrypted(), AllowUnencrypted: allowUnencrypted}
	admission, err := s.Peers.Members.RequestAdmission(ctx, addr, token, names, encryption)
	clusterID, roster := admission.Roster()
	var inherited, dropped []string
	discard := func(tx *store.Tx) (err error) {
		inherited, err = cluster.DiscardInheritance(tx, clusterID)
		if err == nil {
			dropped, err = cluster.DiscardOwnSettings(tx)
		}
		return err
	}
	if err == nil { // this host may have been a member before
		s.adopter.setVoterID(roster)
		err = s.adopter.votes.Forget(clusterID)
	}
	if err == nil {
		err = s.adopter.reloadCoreAfter(context.WithoutCancel(ctx), admission.Joins(), func() error { return s.Peers.Members.Enter(admission, discard) })
	}
	if mode = admission.Mode; err != nil {
		return mode, nil, err
	}
	if len(dropped) > 0 {
		s.Journal.Record(events.Warning, "cluster-joined", "",
			"this node adopts the cluster's settings and discards its own: "+strings.Join(dropped, ", "))
	}
	return mode, s.reportInheritance(inherited), nil
}

// reconnect finds a member at a new address. It is needed when all hosts have changed address, so
// that none can notify the others.
func (s *Service) reconnect(ctx context.Context, addr string) (api.Cluster, error) {
	if err := s.Peers.Reconnect(ctx, addr); err != nil {
		return api.Cluster{}, err
	}
	s.Peers.TriggerSync()
	s.awaitPeer(context.WithoutCancel(ctx), "")
	return s.reporter.Cluster(ctx)
}

// joinTimeout is how long a join waits for the other nodes to advertise their capacity and the tiebreaker
// mode.
const joinTimeout = 3 * time.Second

// awaitPeer waits until this node has the other nodes' status and the cluster's tiebreaker mode (witness,
// fence, bias or none), so that the reply to a join shows both. The mode can arrive later than a
// node's first message, so it is checked separately.
func (s *Service) awaitPeer(ctx context.Context, mode ha.TiebreakerMode) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	isUnknown := func(node string) bool {
		_, received := s.Peers.KnownInfo(node)
		return !received || !s.Peers.IsReachable(node)
	}
	for slices.ContainsFunc(s.Peers.Names(), isUnknown) || s.isPeerUnheardByCore(ctx) || mode != "" && s.mode(ctx) != mode {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return
		}
	}
}

// isPeerUnheardByCore reports whether the lease core of a pair has not heard the peer. It can lag behind the failure
// detector, because it drops the messages that arrive before it knows the peer's name.
func (s *Service) isPeerUnheardByCore(ctx context.Context) bool {
	if _, paired := s.Peers.Members.Peer(); !paired {
		return false
	}
	core, err := s.core.GuestStatus(ctx, "")
	return err != nil || !lease.IsVoterReachable(core, core.PeerLastSeen)
}

// mode returns the lease core's tiebreaker mode, or "" if the core does not respond.
func (s *Service) mode(ctx context.Context) (mode ha.TiebreakerMode) {
	if s.core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) { mode = core.Status().Cluster.Mode }) != nil {
		return ""
	}
	return mode
}

// ServeJoin handles another node's request to join the cluster.
func (s *Service) ServeJoin(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	var request transport.JoinRequest
	err := transport.ServeCall(conn, &request, func() (_ any, err error) {
		defer func() {
			if err == nil {
				err = s.Peers.Syncer.ExpectNewcomer()
			}
		}()
		err = protocol.OfJoin(request.Protocol, request.JoinFlags).Check("node " + request.Node)
		if err != nil {
			return nil, err
		}
		if s.Peers.Members.IsGrown() {
			return s.admitToRoster(ctx, request, conn)
		}
		if err := cmp.Or(s.checkPeerIsGone(ctx, request), s.checkPeerOwnsNoReplica(ctx, request)); err != nil {
			return nil, err
		}
		if refusal := s.checkEncryption(request); refusal != nil {
			return nil, cmp.Or(s.Peers.Members.CheckJoinToken(request), refusal) // a stranger must not learn which drives are readable
		}
		reply, err := s.Peers.Members.AdmitJoiningNode(request, conn.RemoteAddr(), s.mode(ctx))
		if err != nil {
			return nil, err
		}
		return reply, s.configureMembers(ctx)
	})
	if err != nil {
		s.Journal.RecordThrottled(events.Warning, "join-refused", "", fmt.Sprintf("node %q cannot join: %v", request.Node, err))
		return
	}
	s.Journal.Record(events.Info, "node-joined", "", request.Node+" joined the cluster")
	s.Peers.TriggerSync()
}

// configureMembers passes both node names to the lease core. If the cluster has a newer
// configuration, such as one with a witness, it arrives with the first heartbeat.
func (s *Service) configureMembers(ctx context.Context) error {
	record, _ := s.Peers.Members.MembershipAndTLSIdentity()
	if other, ok := s.Peers.Members.Peer(); ok { // discard state from an earlier node of that name
		if err := s.Peers.Monitor.Forget(other.Name); err != nil {
			return err
		}
	}
	if s.invalidateStoppedReplicas(); s.Peers.Members.IsGrown() {
		return nil
	}
	var nodes [2]ha.NodeID
	for i, member := range record.Members {
		nodes[i] = ha.NodeID(member.Name)
	}
	return s.adopter.configure(ctx, func(config *ha.ClusterConfig) { config.Nodes = nodes })
}

// invalidateStoppedReplicas marks the replicas of this node's stopped guests outdated. After a
// change of membership, the partner may be a different host that lacks their data. A running guest
// needs no such step: its replication checks the ID of the replica whenever it connects, and
// resyncs a replica that it does not know.
func (s *Service) invalidateStoppedReplicas() {
	for _, g := range s.Guests.List() {
		if now := g.State(); now.IsOwner() && !now.IsRunning() {
			g.OutdatePeerReplicaAsync(s.core)
		}
	}
}

// admitToRoster handles another node's request to join a grown cluster.
func (s *Service) admitToRoster(ctx context.Context, request transport.JoinRequest, conn *wire.Conn) (transport.JoinReply, error) {
	s.Peers.ShareToken(ctx, request.Secret)
	defer s.Peers.ShareToken(ctx, request.Secret)
	reply, err := s.Peers.Members.AdmitToRoster(request, conn.RemoteAddr(), func(member records.RosterMember, isRepeated bool) error {
		if err := s.checkMayJoin(ctx, request); err != nil {
			return err
		}
		return s.updateRosterSoon(ctx, func(roster *records.Roster) error {
			isRepeated = isRepeated || slices.ContainsFunc(roster.Members, func(m records.RosterMember) bool { return m == member })
			switch {
			case roster.Shrunk:
				return errNotGrown("join")
			case roster.Has(member.Name) && isRepeated && !s.Peers.Monitor.HasAdvertised(member.Name): // the first reply was lost
				return nil
			case slices.ContainsFunc(roster.Members, func(m records.RosterMember) bool { return m.Token == member.Token }):
				return api.Errorf(api.Unsafe, "the token was used already; create a new one with `vmctl cluster token`")
			case roster.Has(member.Name) && !s.Peers.Monitor.HasAdvertised(member.Name):
				return api.Errorf(api.Conflict, "a node named %s has joined, but this node has never heard from it", member.Name).
					WithHint("If that join was interrupted, repeat it with the same token, "+
						"or run `vmctl cluster remove %s --confirm-off` on a member.", member.Name)
			case roster.Has(member.Name):
				return api.Errorf(api.Conflict, "this cluster already has a node named %s", member.Name).
					WithHint("If this host replaces it, first run `vmctl cluster remove %s --confirm-off` on a member. "+
						"Otherwise set another `name` in /etc/vmctl/vmctl.yaml, and restart the agent.", member.Name)
			case len(roster.Members) >= cluster.MaxNodes:
				return api.Errorf(api.Conflict, "the cluster has %d nodes, which is the limit", len(roster.Members))
			case slices.Contains(roster.Expelled, member.Name):
				return s.readmit(ctx, roster, member)
			}
			roster.Members = append(roster.Members, member)
			return nil
		})
	})
	var refusal *api.Error
	if errors.As(err, &refusal) {
		return reply, &wire.RefusedError{Code: string(refusal.Code), Message: strings.TrimSuffix(refusal.Message+". "+refusal.Hint, ". ")}
	}
	return reply, err
}

func (s *Service) checkMayJoin(ctx context.Context, request transport.JoinRequest) error {
	// A founder that has not heard of the growth would take the end of a seat for the removal of its guest.
	synced := s.Peers.SyncAll(ctx)
	if roster := s.Peers.Members.Roster(); len(roster.Members) == 2 && len(synced) == 0 {
		return api.Errorf(api.Unreachable, "node %s does not answer, and must be up when the third node joins", s.Peers.Names()[0])
	}
	for _, g := range s.Guests.List() {
		if slices.Contains(request.GuestNames, cluster.GuestNameHash(g.Name())) {
			return api.Errorf(api.Conflict, "node %s and the cluster both have a guest named %s; rename one with `vmctl vm rename`", request.Node, g.Name())
		}
	}
	return s.checkEncryption(request)
}
