package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// Limits and default of the roster's ReprotectAfter. The default outlasts a host's reboot, after which
// a short resync is enough.
const (
	defaultReprotectAfter = 5 * time.Minute
	minReprotectAfter     = 5 * time.Second
	maxReprotectAfter     = 30 * 24 * time.Hour
)

func errNotGrown(attempt string) error {
	return api.Errorf(api.Conflict, "%s: the cluster has not grown beyond a pair", attempt).WithHint("See `vmctl cluster grow --help`.")
}

// GrowBlocker returns why this node cannot be in a grown cluster, or "".
func (c *Cluster) GrowBlocker() string {
	for _, p := range c.Commands.Pools.Statuses() {
		if p.Shared && strings.HasPrefix(p.Location, "dir:") {
			return fmt.Sprintf("node %s has the shared directory %s, which needs a fence device for one peer", c.Node, p.Name)
		}
	}
	return ""
}

// Grow turns a pair into a cluster that more nodes can join. Guests keep running.
func (c *Cluster) Grow(ctx context.Context, options api.GrowOptions) (api.Cluster, error) {
	c.changeMu.Lock()
	defer c.changeMu.Unlock()
	const attempt = "grow the cluster"
	if c.Members.IsGrown() {
		return c.Cluster(ctx)
	}
	peer, paired := c.Members.Peer()
	if !paired {
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it must have two nodes first", attempt).WithHint("Add the second with `vmctl cluster token` and `vmctl cluster join`.")
	}
	if err := c.Commands.syncWithPeer(ctx, peer.Name); err != nil {
		return api.Cluster{}, api.Errorf(api.Unreachable, "%s: node %s does not answer: %v", attempt, peer.Name, err)
	}
	core, err := c.coreStatus(ctx)
	if err != nil {
		return api.Cluster{}, err
	}
	switch info, _ := c.RecordSyncer.PeerInfo(peer.Name); {
	case !info.Seats:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: node %s runs an older vmctl", attempt, peer.Name).WithHint("Upgrade it first.")
	case core.Cluster.Mode == ha.ModeFence || core.Cluster.Mode == ha.ModePreferredNode:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: the mode %s works only with two nodes", attempt, core.Cluster.Mode).
			WithHint("First add a witness, or run `vmctl ha mode none`. The third node then becomes the tiebreaker.")
	case cmp.Or(c.GrowBlocker(), info.GrowBlocker) != "":
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s", attempt, cmp.Or(c.GrowBlocker(), info.GrowBlocker))
	}
	roster := &records.Roster{Witness: string(core.Cluster.Witness), Lease: core.Cluster.Lease, ReprotectAfter: defaultReprotectAfter}
	if former := c.Members.Roster(); former != nil {
		roster.Generation, roster.Expelled, roster.ReprotectAfter = former.Generation, former.Expelled, former.ReprotectAfter
	}
	roster.Members = []records.RosterMember{{Name: c.Node, Addr: c.Members.OwnDialableAddr()}, {Name: peer.Name, Addr: peer.Addr}}
	if err := c.bootstrap(ctx, roster, options.Etcd); err != nil {
		return api.Cluster{}, prefixed(attempt, err)
	}
	c.Journal.Record(events.Info, "cluster-grown", "", "the cluster has grown: more nodes can join now")
	return c.afterChange(ctx)
}

// bootstrap starts the roster's next generation, in a new embedded etcd or in an external one.
func (c *Cluster) bootstrap(ctx context.Context, roster *records.Roster, external *api.ExternalEtcd) error {
	roster.Generation, roster.Seed, roster.Version = roster.Generation+1, c.Node, 1
	roster.Etcd, roster.External = []records.EtcdMember{{Node: c.Node, Addr: c.Members.OwnDialableAddr()}}, nil
	if external != nil {
		isUsable := func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && (u.Scheme == "https" || u.Scheme == "http") && u.Host != "" && u.User == nil && strings.HasPrefix(external.URLs[0], u.Scheme+":")
		}
		if len(external.URLs) == 0 || slices.ContainsFunc(external.URLs, func(text string) bool { return !isUsable(text) }) {
			return api.Errorf(api.Usage, "give etcd's URLs as https://HOST:PORT, or all as http://HOST:PORT")
		}
		roster.Etcd, roster.External = nil, &records.ExternalEtcd{URLs: external.URLs, CA: external.CA, Cert: external.Cert, Key: external.Key}
	}
	return c.Commands.Registry.Bootstrap(ctx, roster)
}

// afterChange passes a new roster to the other nodes, and describes the cluster.
func (c *Cluster) afterChange(ctx context.Context) (api.Cluster, error) {
	ctx = context.WithoutCancel(ctx)
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for _, node := range c.Members.Peers() { // after a reload of the lease core, a node can seem unreachable for a moment
		if time.Since(c.Presence.Of(node).LastSeen()) < requestTimeout {
			_ = c.RecordSyncer.SyncWith(limited, node) // repeated in the background
		}
	}
	return c.Cluster(ctx)
}

// AdoptPeerRoster adopts another node's roster. If this node has missed a rebuild, it may have gone on changing the
// membership in the former etcd. Those changes go into the new etcd first.
func (c *Cluster) AdoptPeerRoster(ctx context.Context, roster *records.Roster) error {
	old, merged := c.Members.Roster(), *roster
	if !old.IsActive() || !roster.IsActive() || !old.Has(c.Node) || !roster.NewerThan(old) || !merged.MergeMembership(old) || !merged.Has(c.Node) {
		return c.AdoptRoster(ctx, roster)
	}
	if last := c.unmerged.Load(); last != nil && time.Since(last.triedAt) < mergeRetryDelay {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, mergeTimeout)
	defer cancel()
	if err := c.Commands.Registry.UpdateRosterOf(ctx, roster, func(stored *records.Roster) error { stored.MergeMembership(old); return nil }); err != nil {
		c.unmerged.Store(&unmergedRoster{roster, time.Now()})
		c.Journal.RecordThrottled(events.Warning, "etcd-diverged", "",
			fmt.Sprintf("node %s has rebuilt etcd, but that etcd is unavailable, so this node keeps the former one. If this lasts, run `vmctl cluster rebuild` here", roster.Seed))
	}
	return nil // the guests' records must be merged either way
}

// The record syncs wait for an attempt to merge two rosters, so attempts are short and rare.
const (
	mergeTimeout    = 2 * time.Second
	mergeRetryDelay = 10 * time.Second
)

// unmergedRoster is a newer roster that this node could not adopt, because its etcd did not answer.
type unmergedRoster struct {
	roster  *records.Roster
	triedAt time.Time
}

// AdoptRoster makes a roster this node's, unless it has a newer one.
func (c *Cluster) AdoptRoster(ctx context.Context, roster *records.Roster) error {
	c.rosterMu.Lock()
	defer c.rosterMu.Unlock()
	old, id := c.Members.Roster(), c.Members.Identity()
	if id == nil || !roster.NewerThan(old) || old != nil && !old.Has(c.Node) {
		return nil
	}
	if !roster.Has(c.Node) { // a removed node is not half of the remaining pair
		removed := *roster
		removed.Shrunk, roster = false, &removed
	}
	if err := c.Votes.Expel(id.Cluster, roster.Expelled); err != nil {
		return err
	}
	formerPeers, adopt := c.Members.Peers(), func() error { return c.Members.AdoptRoster(roster) }
	var err error
	if roster.IsActive() == old.IsActive() {
		err = adopt()
	} else {
		err = c.reloadCoreAfter(ctx, 0, adopt)
	}
	if err != nil {
		return err
	}
	c.Core.SetLeaseDuration(roster.Lease)
	for _, node := range formerPeers {
		if _, isMember := c.Members.Member(node); !isMember {
			c.Peer.SetContactLost(node, false, "")
			err = errors.Join(err, c.Peer.Forget(node))
		}
	}
	c.RecordSyncer.TriggerSync()
	return err
}

// admitToRoster handles another node's request to join a grown cluster.
func (c *Cluster) admitToRoster(ctx context.Context, request transport.JoinRequest, conn *wire.Conn) (transport.JoinReply, error) {
	reply, err := c.Members.AdmitToRoster(request, conn.RemoteAddr(), func(member records.RosterMember, isRepeated bool) error {
		if err := c.checkMayJoin(ctx, request); err != nil {
			return err
		}
		return c.Commands.Registry.UpdateRoster(ctx, func(roster *records.Roster) error {
			switch {
			case roster.Shrunk:
				return errNotGrown("join")
			case roster.Has(member.Name) && isRepeated && !c.Peer.HasAdvertised(member.Name): // the first reply was lost
				return nil
			case roster.Has(member.Name) && !c.Peer.HasAdvertised(member.Name):
				return api.Errorf(api.Conflict, "a node named %s has joined, but this node has never heard from it", member.Name).
					WithHint("If that join was interrupted, repeat it with the same token. Otherwise set another `name` in /etc/vmctl/vmctl.yaml, and restart the agent.")
			case roster.Has(member.Name) || slices.Contains(roster.Expelled, member.Name):
				return api.Errorf(api.Conflict, "this cluster has or had a node named %s, and never uses a name twice", member.Name).
					WithHint("Set another `name` in /etc/vmctl/vmctl.yaml, and restart the agent. If this host replaces that node, also run `vmctl cluster remove %s` on a member.", member.Name)
			case len(roster.Members) >= cluster.MaxNodes:
				return api.Errorf(api.Conflict, "the cluster has %d nodes, which is the limit", len(roster.Members))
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

func (c *Cluster) checkMayJoin(ctx context.Context, request transport.JoinRequest) error {
	if !request.Seats {
		return api.Errorf(api.Conflict, "node %s runs a vmctl that supports only two nodes; upgrade it first", request.Node)
	}
	// A founder that has not heard of the growth would take the end of a seat for the removal of its guest.
	synced := c.Commands.SyncWithPeers(ctx)
	if roster := c.Members.Roster(); len(roster.Members) == 2 && len(synced) == 0 {
		return api.Errorf(api.Unreachable, "node %s does not answer, and must be up when the third node joins", c.Members.Peers()[0])
	}
	for _, g := range c.Guests.List() {
		if slices.Contains(request.GuestNames, cluster.GuestNameHash(g.Name())) {
			return api.Errorf(api.Conflict, "node %s and the cluster both have a guest named %s; rename one with `vmctl vm rename`", request.Node, g.Name())
		}
	}
	return nil
}

// updateRoster changes the roster of a grown cluster.
func (c *Cluster) updateRoster(ctx context.Context, attempt string, change func(*records.Roster) error) error {
	if !c.Members.IsGrown() {
		return errNotGrown(attempt)
	}
	err := c.Commands.Registry.UpdateRoster(ctx, func(roster *records.Roster) error {
		if roster.Shrunk || !roster.Has(c.Node) {
			return api.Errorf(api.Conflict, "the cluster has shrunk, or has removed this node")
		}
		return change(roster)
	})
	if err != nil {
		return prefixed(attempt, err)
	}
	return nil
}

// shrinkTimeout is how long Shrink waits for the traces of removed nodes to disappear.
const shrinkTimeout = 15 * time.Second

// Shrink turns a cluster of two nodes into a pair, which has no etcd.
func (c *Cluster) Shrink(ctx context.Context) (api.Cluster, error) {
	c.changeMu.Lock()
	defer c.changeMu.Unlock()
	const attempt = "shrink the cluster"
	if !c.Members.IsGrown() {
		return api.Cluster{}, errNotGrown(attempt)
	}
	wrongSize := func(nodes int) error {
		if nodes == 1 {
			return api.Errorf(api.Conflict, "it has only this node").WithHint("Join a second one, or use `vmctl cluster leave`.")
		}
		return api.Errorf(api.Conflict, "it has %d nodes", nodes).WithHint("Remove all but two with `vmctl cluster remove`.")
	}
	if nodes := len(c.Members.Peers()) + 1; nodes != 2 {
		return api.Cluster{}, prefixed(attempt, wrongSize(nodes))
	}
	limited, cancel := context.WithTimeout(ctx, shrinkTimeout)
	defer cancel()
	for blocker := c.shrinkBlocker(limited); blocker != ""; {
		if task.Sleep(limited, placementInterval); limited.Err() != nil {
			return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s", attempt, blocker)
		}
		blocker = c.shrinkBlocker(ctx)
	}
	err := c.updateRoster(ctx, attempt, func(roster *records.Roster) error {
		if roster.Shrunk = true; len(roster.Members) != 2 {
			return wrongSize(len(roster.Members))
		}
		return nil
	})
	if err != nil {
		return api.Cluster{}, err
	}
	c.Journal.Record(events.Warning, "cluster-shrunk", "", "the cluster is a pair again")
	return c.afterChange(ctx)
}

// shrinkBlocker returns what a single lease core could not represent, or "".
func (c *Cluster) shrinkBlocker(ctx context.Context) string {
	peer := c.Members.Peers()[0]
	if err := c.Commands.syncWithPeer(ctx, peer); err != nil {
		return fmt.Sprintf("node %s does not answer: %v", peer, err)
	}
	for _, g := range c.Guests.List() {
		now := g.State()
		if p := now.Record().Placement; now.IsUnseated() || now.Partner() != peer || p == nil || p.Seat != now.Seat() {
			return fmt.Sprintf("%s still depends on a removed node; see `vmctl ha why %[1]s`", g.Name())
		}
	}
	if info, _ := c.RecordSyncer.PeerInfo(peer); info.EndedSeats+c.Commands.ThirdVotes.EndedSeats() > 0 {
		return "the nodes have not agreed on the end of every former replica yet; try again"
	}
	return ""
}

// Rebuild replaces the cluster's etcd with a new one. The nodes fill it from their own databases.
func (c *Cluster) Rebuild(ctx context.Context, options api.RebuildOptions) (api.Cluster, error) {
	c.changeMu.Lock()
	defer c.changeMu.Unlock()
	const attempt = "rebuild etcd"
	synced := c.Commands.SyncWithPeers(ctx) // another node may have a newer roster
	old := c.Members.Roster()
	if !old.IsActive() || !old.Has(c.Node) {
		return api.Cluster{}, errNotGrown(attempt)
	}
	for _, node := range c.Members.Peers() {
		if !slices.Contains(synced, node) && !slices.Contains(options.ConfirmOff, node) {
			return api.Cluster{}, api.Errorf(api.Unsafe, "%s: node %s does not answer, and may still use the old etcd", attempt, node).
				WithHint("Make sure that every such host is off, then name each with --confirm-off.")
		}
	}
	roster := *old
	if other := c.unmerged.Load(); other != nil && other.roster.NewerThan(old) { // the new etcd replaces that one too
		roster.Generation = other.roster.Generation
		roster.MergeMembership(other.roster)
	}
	if err := c.bootstrap(ctx, &roster, options.Etcd); err != nil {
		return api.Cluster{}, prefixed(attempt, err)
	}
	c.Journal.Record(events.Warning, "cluster-rebuilt", "", "the cluster has a new etcd")
	return c.afterChange(ctx)
}

// SetOptions changes the settings of a grown cluster.
func (c *Cluster) SetOptions(ctx context.Context, options api.ClusterOptions) (api.Cluster, error) {
	if seconds := options.ReprotectAfterSeconds; !(seconds >= minReprotectAfter.Seconds() && seconds <= maxReprotectAfter.Seconds()) {
		return api.Cluster{}, api.Errorf(api.Usage, "reprotect after %g s: use a time from %v to 30 days", seconds, minReprotectAfter)
	}
	after := secondsToDuration(options.ReprotectAfterSeconds)
	if err := c.updateRoster(ctx, "change the cluster's settings", func(roster *records.Roster) error { roster.ReprotectAfter = after; return nil }); err != nil {
		return api.Cluster{}, err
	}
	c.Journal.Record(events.Info, "cluster-changed", "", fmt.Sprintf("a guest gets a new replica when the node of its replica has been unreachable for %v", after))
	return c.afterChange(ctx)
}
