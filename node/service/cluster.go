package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// Init creates a cluster with this node as its first member.
func (c *Cluster) Init(ctx context.Context, clusterName string) (api.Cluster, error) {
	if err := c.Members.CreateCluster(clusterName); err != nil {
		return api.Cluster{}, err
	}
	c.Journal.Record(events.Info, "cluster-made", "", "cluster "+clusterName+" created")
	return c.Cluster(ctx)
}

// NewToken creates a token with which another node can join the cluster.
func (c *Cluster) NewToken(context.Context) (api.JoinToken, error) {
	token, expires, err := c.Members.NewJoinToken()
	return api.JoinToken{Token: token, Expires: api.Time{Time: expires}, Command: transport.CommandForToken(token, transport.JoinToken)}, err
}

// Join adds this node to the cluster of the node at addr.
func (c *Cluster) Join(ctx context.Context, addr, token string) (api.Cluster, error) {
	addr, err := transport.AddrOrFromToken(addr, token, transport.JoinToken)
	if err = cmp.Or(err, transport.CheckAddr(addr, transport.NodePort)); err != nil {
		return api.Cluster{}, api.Errorf(api.Usage, "join: %v", err)
	}
	if peer, paired := c.Members.Peer(); paired && !c.Core.IsReachable(peer.Name) {
		return c.reconnect(ctx, addr)
	}
	mode, err := c.enter(ctx, addr, token)
	if err != nil {
		return api.Cluster{}, err
	}
	ctx = context.WithoutCancel(ctx) // already a member: finish even if the client left
	if err := c.configureMembers(ctx); err != nil {
		return api.Cluster{}, err
	}
	c.Journal.Record(events.Info, "cluster-joined", "", "joined the cluster through "+addr)
	c.RecordSyncer.TriggerSync()
	c.awaitPeer(ctx, mode)
	return c.Cluster(ctx)
}

// enter makes this node a member and replaces its users, tokens and services with the cluster's.
func (c *Cluster) enter(ctx context.Context, addr, token string) (mode ha.TiebreakerMode, err error) {
	defer c.RecordSyncer.SuspendPeerRecordMerges()()
	var names []string
	for _, g := range c.Guests.List() {
		names = append(names, g.Name())
	}
	admission, err := c.Members.RequestAdmission(ctx, addr, token, names)
	if err == nil {
		err = c.reloadCoreAfter(context.WithoutCancel(ctx), admission.Joins(), func() error { return c.Members.Enter(admission) })
	}
	if mode = admission.Mode; err != nil {
		return mode, err
	}
	dropped, err := c.RecordSyncer.DeleteClusterSettingsLocally()
	if len(dropped) > 0 {
		c.Journal.Record(events.Warning, "cluster-joined", "", "this node adopts the cluster's users, tokens and services and discards its own: "+strings.Join(dropped, ", "))
	}
	return mode, err
}

// reconnect finds the peer at a new address. It is needed when both hosts have changed address, so
// that neither can notify the other.
func (c *Cluster) reconnect(ctx context.Context, addr string) (api.Cluster, error) {
	if err := c.Members.SetPeerAddr(ctx, addr); err != nil {
		return api.Cluster{}, err
	}
	c.RecordSyncer.TriggerSync()
	c.awaitPeer(context.WithoutCancel(ctx), "")
	return c.Cluster(ctx)
}

// joinBits splits a node's incarnation number, which tells the peer and the witness that the node's
// agent has restarted. The low joinBits bits count agent starts, and the higher bits count joins to
// the cluster.
const joinBits = 32

// reloadCoreAfter calls change on the lease core's goroutine, and then restarts the core from the store
// with a new incarnation number (a count of agent starts). joins is the cluster's count of joins. It
// makes the number higher than any that a node of this name has used: a replacement host would
// otherwise count from one, and the peer and the witness would discard its messages as stale.
func (c *Cluster) reloadCoreAfter(ctx context.Context, joins uint64, change func() error) error {
	var failed error
	err := c.Core.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {
		failed = c.Self.Update(func(r *cluster.LocalNodeRecord) { r.Boot = max(r.Boot, joins<<joinBits) + 1 })
		if failed == nil {
			failed = change()
		}
		if failed == nil {
			failed = c.reloadCore()
		}
	})
	return cmp.Or(err, failed)
}

// reloadCore replaces the lease core with one loaded from the store. It must be called inside
// Core.WithLeaseStateMachine.
func (c *Cluster) reloadCore() error {
	if err := c.ReloadLeaseCore(); err != nil {
		return err
	}
	c.Alarms.ClearLeaseAlarms()
	c.Peer.ResetContacts()
	c.Core.Replay()
	return nil
}

// joinTimeout is how long a join waits for the peer to advertise its capacity and the tiebreaker
// mode.
const joinTimeout = 3 * time.Second

// awaitPeer waits until this node has the peer's status and the cluster's tiebreaker mode (witness,
// fence, bias or none), so that the reply to a join shows both. The mode can arrive later than the
// peer's first message, so it is checked separately.
func (c *Cluster) awaitPeer(ctx context.Context, mode ha.TiebreakerMode) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		isUnknown := func(node string) bool {
			_, received := c.RecordSyncer.PeerInfo(node)
			return received == 0 || !c.Core.IsReachable(node)
		}
		if !slices.ContainsFunc(c.Members.Peers(), isUnknown) && (mode == "" || c.mode(ctx) == mode) {
			return
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// mode returns the lease core's tiebreaker mode, or "" if the core does not respond.
func (c *Cluster) mode(ctx context.Context) (mode ha.TiebreakerMode) {
	if c.Core.WithLeaseStateMachine(ctx, func(c *ha.LeaseCore) { mode = c.Status().Cluster.Mode }) != nil {
		return ""
	}
	return mode
}

// ServeJoin handles another node's request to join the cluster.
func (c *Cluster) ServeJoin(ctx context.Context, conn *wire.Conn, _ wire.Hello) {
	var request transport.JoinRequest
	err := transport.ServeCall(conn, &request, func() (any, error) {
		if c.Members.IsGrown() {
			return c.admitToRoster(ctx, request, conn)
		}
		reply, err := c.Members.AdmitJoiningNode(request, conn.RemoteAddr(), c.mode(ctx))
		if err != nil {
			return nil, err
		}
		return reply, c.configureMembers(ctx)
	})
	if err != nil {
		c.Journal.RecordThrottled(events.Warning, "join-refused", "", fmt.Sprintf("node %q cannot join: %v", request.Node, err))
		return
	}
	c.Journal.Record(events.Info, "node-joined", "", request.Node+" joined the cluster")
	c.RecordSyncer.TriggerSync()
}

// configureMembers passes both node names to the lease core. If the cluster has a newer
// configuration, such as one with a witness, it arrives with the first heartbeat.
func (c *Cluster) configureMembers(ctx context.Context) error {
	record, _ := c.Members.MembershipAndTLSIdentity()
	if other, ok := c.Members.Peer(); ok { // discard state from an earlier node of that name
		if err := c.Peer.Forget(other.Name); err != nil {
			return err
		}
	}
	if c.invalidateStoppedReplicas(); c.Members.IsGrown() {
		return nil
	}
	var nodes [2]ha.NodeID
	for i, member := range record.Members {
		nodes[i] = ha.NodeID(member.Name)
	}
	return c.configure(ctx, func(c *ha.ClusterConfig) { c.Nodes = nodes })
}

// invalidateStoppedReplicas marks the replicas of this node's stopped guests outdated. After a
// change of membership, the peer may be a different host that lacks their data. A running guest
// needs no such step: its replication checks the ID of the peer's replica whenever it connects, and
// resyncs a replica that it does not know.
func (c *Cluster) invalidateStoppedReplicas() {
	for _, g := range c.Guests.List() {
		if now := g.State(); now.IsOwner() && !now.IsRunning() {
			g.OutdatePeerReplicaAsync(c.Core)
		}
	}
}

// changeConfig is configure for a user's command. The nodes exchange their configuration as a whole, so a
// change that is based on an old one would undo what the user has just changed on the peer.
func (c *Cluster) changeConfig(ctx context.Context, change func(*ha.ClusterConfig)) error {
	peer, paired := c.Members.Peer()
	if !paired {
		return c.configure(ctx, change)
	}
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if c.RecordSyncer.SyncWith(limited, peer.Name) != nil { // a new peer answers before its heartbeats arrive, so always try
		return c.configure(ctx, change)
	}
	info, _ := c.RecordSyncer.PeerInfo(peer.Name)
	for deadline := time.Now().Add(2 * requestTimeout); c.ConfigGeneration(ctx) < info.ConfigGeneration; task.Sleep(ctx, 20*time.Millisecond) {
		if time.Now().After(deadline) || ctx.Err() != nil {
			return api.Errorf(api.Conflict, "change the cluster's settings: a change on node %s has not arrived here yet", peer.Name).WithHint("Try again, or run the command there.")
		}
	}
	return c.configure(ctx, change)
}

// ConfigGeneration returns the generation of a pair's configuration, or 0 if it is unknown.
func (c *Cluster) ConfigGeneration(ctx context.Context) uint64 {
	if c.Members.IsGrown() {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, 200*time.Millisecond) // a sync must not wait for a lease core whose disk hangs
	defer cancel()
	core, err := c.Core.GuestStatus(ctx, "")
	if err != nil {
		return 0
	}
	return core.Cluster.Gen
}

// configure changes the lease core's configuration.
func (c *Cluster) configure(ctx context.Context, change func(*ha.ClusterConfig)) error {
	var cluster ha.ClusterConfig
	if err := c.Core.WithLeaseStateMachine(ctx, func(c *ha.LeaseCore) { cluster = c.Status().Cluster }); err != nil {
		return err
	}
	before := cluster
	change(&cluster)
	if cluster == before {
		return nil
	}
	cluster.Gen, cluster.By = cluster.Gen+1, ha.NodeID(c.Node)
	return c.Core.SubmitAndWait(ctx, func(id uint64) ha.Event { return ha.SetCluster{ID: id, Cluster: cluster} })
}

// Cluster returns the cluster's configuration and members.
func (c *Cluster) Cluster(ctx context.Context) (api.Cluster, error) {
	record, id := c.Members.MembershipAndTLSIdentity()
	if id == nil {
		return api.Cluster{}, cluster.NotInClusterError("show the cluster")
	}
	core, err := c.coreStatus(ctx)
	if err != nil {
		return api.Cluster{}, err
	}
	out := api.Cluster{Name: id.ClusterName, ID: id.Cluster, Mode: string(core.Cluster.Mode), Self: c.Node}
	capacity := c.AdmissionState()
	for _, m := range record.Members {
		member := api.Member{Name: m.Name, Addr: m.Addr, Reachable: true}
		if m.Name != c.Node {
			member.Reachable, member.SeenAgo = lastContact(core, core.PeerLastSeen)
			member.State, member.Paths = c.Peer.MemberState(m.Name), viewPaths(c.Members.PeerPaths(m.Name))
			if record.Roster.IsActive() && !slices.ContainsFunc(member.Paths, func(p api.NetworkPath) bool { return p.Up }) {
				member.Paths = nil // only nodes that share a guest watch their paths
			}
			info, _ := c.RecordSyncer.PeerInfo(m.Name)
			if member.Version, member.QEMU = info.Version, info.QEMUVersion; info.Console != nil {
				member.Console = &api.ConsoleStatus{URL: info.Console.URL, CertificateExpires: api.Time{Time: info.Console.Expires}, KeyPin: info.Console.KeyPin}
			}
		} else if c.DescribeSelf != nil {
			c.DescribeSelf(&member)
		}
		has := capacity.Host(m.Name).Capacity
		need, fits := capacity.GuestsFitIfPeerFails(m.Name)
		member.CPUs, member.MemoryBytes = has.CPUs, int64(has.Memory)
		member.FileBytes, member.NeededFileBytes = int64(has.TmpfsMemory), int64(need.TmpfsMemory)
		member.NeededCPUs, member.NeededBytes, member.Fits = need.CPUs, int64(need.Memory), fits
		out.Members = append(out.Members, member)
	}
	out.Bias, out.FenceDelaySeconds = string(core.Cluster.Bias), core.Cluster.FenceDelay.Seconds()
	out.LeaseSeconds, out.TakeoverSeconds = time.Duration(core.Lease).Seconds(), time.Duration(core.FailureTimeout).Seconds()
	if core.Cluster.Mode == ha.ModeWitness {
		w, _ := record.Witness(core.Cluster.Witness)
		out.Witness = &api.Witness{Name: w.Name, Addr: w.Addr}
		out.Witness.Reachable, out.Witness.SeenAgo = lastContact(core, core.WitnessLastSeen)
	}
	if record.Roster.IsActive() {
		c.describeGrown(&out, record.Roster)
	}
	return out, nil
}

func viewPaths(paths []cluster.PathStatus) (view []api.NetworkPath) {
	for i, p := range paths {
		view = append(view, api.NetworkPath{Addr: p.Addr, Interface: p.Interface, Up: p.Up, HeartbeatOnly: p.HeartbeatOnly, Replication: i == cluster.ReplicationPath(paths)})
	}
	return view
}

// AddWitness enrols the cluster with the witness at addr and makes that witness the tiebreaker.
func (c *Cluster) AddWitness(ctx context.Context, addr, witnessToken string) (api.Witness, error) {
	id := c.Members.Identity()
	if id == nil {
		return api.Witness{}, cluster.NotInClusterError("add a witness")
	}
	token, err := transport.ParseOneTimeToken(witnessToken, transport.WitnessToken)
	if err != nil {
		return api.Witness{}, api.Errorf(api.Usage, "%v", err)
	}
	addr, err = transport.AddrOrFromToken(addr, witnessToken, transport.WitnessToken)
	if err = cmp.Or(err, transport.CheckAddr(addr, transport.WitnessPort)); err != nil {
		return api.Witness{}, api.Errorf(api.Usage, "add a witness: %v", err)
	}
	if err := c.checkTiebreakerChange(ctx, "add a witness"); err != nil {
		return api.Witness{}, err
	}
	reply, err := id.EnrolWithWitness(ctx, addr, token)
	if err != nil {
		return api.Witness{}, cluster.ConnectErrorWithHint(err, "Check that the witness runs there (`systemctl status vmctl-witness`) and that the port is open.", "`vmctl witness token` on the machine with that address prints its token.")
	}
	witness := cluster.Witness{ID: transport.WitnessID(token.Fingerprint), Name: reply.Witness, Addr: addr, Fingerprint: token.Fingerprint}
	if err := c.Members.AddWitnesses([]cluster.Witness{witness}); err != nil {
		return api.Witness{}, err
	}
	c.Commands.SyncWithPeers(ctx) // the other nodes need the address before they use the witness
	if err := c.setWitness(ctx, "add a witness", ha.ModeWitness, witness.ID); err != nil {
		return api.Witness{}, err
	}
	c.Journal.Record(events.Info, "witness-added", "", fmt.Sprintf("the witness %s at %s is now the tiebreaker", witness.Name, addr))
	return api.Witness{Name: witness.Name, Addr: addr, Reachable: true}, nil
}

func (c *Cluster) setWitness(ctx context.Context, attempt string, mode ha.TiebreakerMode, id string) error {
	if c.Members.IsGrown() {
		return c.updateRoster(ctx, attempt, func(roster *records.Roster) error { roster.Witness = id; return nil })
	}
	return c.changeConfig(ctx, func(c *ha.ClusterConfig) { c.Mode, c.Witness = mode, ha.NodeID(id) })
}

// RemoveWitness removes the witness from the cluster.
func (c *Cluster) RemoveWitness(ctx context.Context) error {
	cluster, err := c.Cluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Witness == nil {
		return api.Errorf(api.NotFound, "remove the witness: there is none")
	}
	if err := c.checkTiebreakerChange(ctx, "remove the witness"); err != nil {
		return err
	}
	err = c.setWitness(ctx, "remove the witness", ha.ModeNone, "")
	if err == nil && len(cluster.Members) > 2 {
		c.Journal.Record(events.Warning, "witness-removed", "", "the witness was removed: only nodes cast third votes now")
	} else if err == nil {
		c.Journal.Record(events.Warning, "witness-removed", "", "the witness was removed: there is no automatic failover when a node dies")
	}
	return err
}

// lastContact reports whether the peer or witness that was last seen at lastSeen is reachable. It
// also returns how many seconds ago that was, or nil if never.
func lastContact(core ha.LeaseCoreStatus, lastSeen ha.Time) (bool, *float64) {
	if lastSeen == 0 {
		return false, nil
	}
	seconds := float64(core.Now-lastSeen) / 1e9
	return lease.IsVoterReachable(core, lastSeen), &seconds
}
