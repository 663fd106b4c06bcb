package membership

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/vm/wait"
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

// Grow turns a pair into a cluster that more nodes can join. Guests keep running.
func (s *Service) Grow(ctx context.Context, options api.GrowOptions) (api.Cluster, error) {
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	const attempt = "grow the cluster"
	if s.Peers.Members.IsGrown() {
		return s.reporter.Cluster(ctx)
	}
	peer, paired := s.Peers.Members.Peer()
	if !paired {
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it must have two nodes first", attempt).
			WithHint("Add the second with `vmctl cluster token` and `vmctl cluster join`.")
	}

	limited, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	if err := s.Peers.SyncWith(limited, peer.Name); err != nil { // a new peer answers before its heartbeats arrive
		tooOld := s.Peers.CheckNotTooOld(peer.Name)
		if tooOld != nil {
			return api.Cluster{}, service.Prefixed(attempt, tooOld)
		}
		return api.Cluster{}, api.Errorf(api.Unreachable, "%s: node %s does not answer: %v", attempt, peer.Name, err)
	}
	if err := s.reporter.awaitPeerConfig(ctx, attempt, peer.Name); err != nil {
		return api.Cluster{}, err
	}
	core, err := s.core.GuestStatus(ctx, "")
	if err != nil {
		return api.Cluster{}, err
	}
	switch info := s.Peers.Info(peer.Name); {
	case info.Protocol == protocol.Unknown:
		return api.Cluster{}, api.Errorf(api.Unreachable, "%s: node %s does not answer", attempt, peer.Name)
	case core.Cluster.Mode == ha.ModeFence || core.Cluster.Mode == ha.ModePreferredNode:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: the mode %s works only with two nodes", attempt, core.Cluster.Mode).
			WithHint("First add a witness, or run `vmctl ha mode none`. The third node then becomes the witness.")
	case cmp.Or(s.reporter.GrowBlocker(), info.GrowBlocker) != "":
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s", attempt, cmp.Or(s.reporter.GrowBlocker(), info.GrowBlocker))
	}
	roster := &records.Roster{Witness: string(core.Cluster.Witness), Lease: core.Cluster.Lease, ReprotectAfter: defaultReprotectAfter}
	if former := s.Peers.Members.Roster(); former != nil {
		roster.Generation, roster.Expelled, roster.ReprotectAfter = former.Generation, former.Expelled, former.ReprotectAfter
		roster.Installations = former.Installations
	}
	roster.Members = []records.RosterMember{{Name: s.Node, Addr: s.Peers.Members.OwnDialableAddr()}, {Name: peer.Name, Addr: peer.Addr}}
	if err := s.bootstrap(ctx, roster, options.Etcd); err != nil {
		return api.Cluster{}, service.Prefixed(attempt, err)
	}
	s.Journal.Record(events.Info, "cluster-grown", "", "the cluster has grown: more nodes can join now")
	return s.afterChange(ctx)
}

// bootstrap starts the roster's next generation, in a new embedded etcd or in an external one.
func (s *Service) bootstrap(ctx context.Context, roster *records.Roster, external *api.ExternalEtcd) error {
	roster.Generation, roster.Seed, roster.Version = roster.Generation+1, s.Node, 1
	roster.Etcd, roster.External = []records.EtcdMember{{Node: s.Node, Addr: s.Peers.Members.OwnDialableAddr()}}, nil
	if external != nil {
		isUsable := func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && (u.Scheme == "https" || u.Scheme == "http") && u.Host != "" && u.User == nil &&
				strings.HasPrefix(external.URLs[0], u.Scheme+":")
		}
		if len(external.URLs) == 0 || slices.ContainsFunc(external.URLs, func(text string) bool { return !isUsable(text) }) {
			return api.Errorf(api.Usage, "give etcd's URLs as https://HOST:PORT, or all as http://HOST:PORT")
		}
		roster.Etcd, roster.External = nil, &records.ExternalEtcd{URLs: external.URLs, CA: external.CA, Cert: external.Cert, Key: external.Key}
	}
	return s.registry.Bootstrap(ctx, roster)
}

// afterChange passes a new roster to the other nodes, and describes the cluster.
func (s *Service) afterChange(ctx context.Context) (api.Cluster, error) {
	ctx = context.WithoutCancel(ctx)
	limited, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	for _, node := range s.Peers.Names() { // after a reload of the lease core, a node can seem unreachable for a moment
		if time.Since(s.Peers.LastSeen(node)) < service.RequestTimeout {
			_ = s.Peers.SyncWith(limited, node) // repeated in the background
		}
	}
	return s.reporter.Cluster(ctx)
}

// AdoptPeerRoster adopts another node's roster. If this node has missed a rebuild, it may have continued to change the
// membership in the former etcd. Those changes go into the new etcd first.
func (s *Service) AdoptPeerRoster(ctx context.Context, roster *records.Roster) error {
	old, merged := s.Peers.Members.Roster(), *roster
	if !old.IsActive() || !roster.IsActive() || !old.Has(s.Node) || !roster.NewerThan(old) || !merged.MergeMembership(old) || !merged.Has(s.Node) {
		return s.adopter.AdoptRoster(ctx, roster)
	}
	if last := s.unmerged.Load(); last != nil && time.Since(last.triedAt) < mergeRetryDelay {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, mergeTimeout)
	defer cancel()
	if err := s.registry.UpdateRosterOf(ctx, roster, func(stored *records.Roster) error { stored.MergeMembership(old); return nil }); err != nil {
		s.unmerged.Store(&unmergedRoster{roster, time.Now()})
		s.Journal.RecordThrottled(events.Warning, "etcd-diverged", "",
			fmt.Sprintf("node %s has rebuilt etcd, but that etcd is unavailable, so this node keeps the former one. "+
				"If this lasts, run `vmctl cluster rebuild` here", roster.Seed))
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

// shrinkTimeout is how long Shrink waits for the traces of removed nodes to disappear.
const shrinkTimeout = 15 * time.Second

// Shrink turns a cluster of two nodes into a pair, which has no etcd.
func (s *Service) Shrink(ctx context.Context) (api.Cluster, error) {
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	const attempt = "shrink the cluster"
	if !s.Peers.Members.IsGrown() {
		return api.Cluster{}, errNotGrown(attempt)
	}
	wrongSize := func(nodes int) error {
		if nodes == 1 {
			return api.Errorf(api.Conflict, "it has only this node").WithHint("Join a second one, or use `vmctl cluster leave`.")
		}
		return api.Errorf(api.Conflict, "it has %d nodes", nodes).WithHint("Remove all but two with `vmctl cluster remove`.")
	}
	if nodes := len(s.Peers.Names()) + 1; nodes != 2 {
		return api.Cluster{}, service.Prefixed(attempt, wrongSize(nodes))
	}
	limited, cancel := context.WithTimeout(ctx, shrinkTimeout)
	defer cancel()
	for blocker := s.shrinkBlocker(limited); blocker != ""; {
		if wait.Sleep(limited, watchInterval); limited.Err() != nil {
			return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s", attempt, blocker)
		}
		blocker = s.shrinkBlocker(ctx)
	}
	err := updateRoster(ctx, s.Base, s.registry, attempt, func(roster *records.Roster) error {
		if roster.Shrunk = true; len(roster.Members) != 2 {
			return wrongSize(len(roster.Members))
		}
		return nil
	})
	if err != nil {
		return api.Cluster{}, err
	}
	s.Journal.Record(events.Warning, "cluster-shrunk", "", "the cluster is a pair again")
	return s.afterChange(ctx)
}

// shrinkBlocker returns what a single lease core could not represent, or "".
func (s *Service) shrinkBlocker(ctx context.Context) string {
	peer := s.Peers.Names()[0]
	if err := s.Peers.SyncIfReachable(ctx, peer); err != nil {
		return fmt.Sprintf("node %s does not answer: %v", peer, err)
	}
	for _, g := range s.Guests.List() {
		now := g.State()
		if p := now.Record().Placement; now.IsUnseated() || now.Partner() != peer || p == nil || p.Seat != now.Seat() {
			return fmt.Sprintf("%s still depends on a removed node; see `vmctl ha why %[1]s`", g.Name())
		}
	}
	if info := s.Peers.Info(peer); info.EndedSeats+s.thirdVotes.EndedSeats() > 0 {
		return "the nodes have not agreed on the end of every former replica yet; try again"
	}
	return ""
}

// Rebuild replaces the cluster's etcd with a new one. The nodes fill it from their own databases.
func (s *Service) Rebuild(ctx context.Context, options api.RebuildOptions) (api.Cluster, error) {
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	const attempt = "rebuild etcd"
	synced := s.Peers.SyncAll(ctx) // another node may have a newer roster
	old := s.Peers.Members.Roster()
	if !old.IsActive() || !old.Has(s.Node) {
		return api.Cluster{}, errNotGrown(attempt)
	}
	for _, node := range s.Peers.Names() {
		if !slices.Contains(synced, node) && !slices.Contains(options.ConfirmOff, node) {
			return api.Cluster{}, api.Errorf(api.Unsafe, "%s: node %s does not answer, and may still use the old etcd", attempt, node).
				WithHint("Make sure that every such host is off, then name each with --confirm-off.")
		}
	}
	roster := *old
	if other := s.unmerged.Load(); other != nil && other.roster.NewerThan(old) { // the new etcd replaces that one too
		roster.Generation = other.roster.Generation
		roster.MergeMembership(other.roster)
	}
	if err := s.bootstrap(ctx, &roster, options.Etcd); err != nil {
		return api.Cluster{}, service.Prefixed(attempt, err)
	}
	s.Journal.Record(events.Warning, "cluster-rebuilt", "", "the cluster has a new etcd")
	return s.afterChange(ctx)
}

// SetOptions changes the settings of a grown cluster.
func (s *Service) SetOptions(ctx context.Context, options api.ClusterOptions) (api.Cluster, error) {
	if seconds := options.ReprotectAfterSeconds; !(seconds >= minReprotectAfter.Seconds() && seconds <= maxReprotectAfter.Seconds()) {
		return api.Cluster{}, api.Errorf(api.Usage, "reprotect after %g s: use a time from %v to 30 days", seconds, minReprotectAfter)
	}
	after := service.Seconds(options.ReprotectAfterSeconds)
	const attempt = "change the cluster's settings"
	if !s.Peers.Members.IsGrown() {
		return api.Cluster{}, errNotGrown(attempt)
	}
	if err := s.adopter.changeSetting(ctx, s.registry, attempt, settingReprotect, clusterSetting{Duration: after}); err != nil {
		return api.Cluster{}, err
	}
	s.Journal.Record(events.Info, "cluster-changed", "",
		fmt.Sprintf("a guest gets a new replica when the node of its replica has been unreachable for %v", after))
	return s.afterChange(ctx)
}

// updateRoster changes the roster of a grown cluster.
func updateRoster(ctx context.Context, base service.Base, etcd *registry.Registry, attempt string, change func(*records.Roster) error) error {
	if !base.Peers.Members.IsGrown() {
		return errNotGrown(attempt)
	}
	err := etcd.UpdateRoster(ctx, func(roster *records.Roster) error {
		if roster.Shrunk || !roster.Has(base.Node) {
			return api.Errorf(api.Conflict, "the cluster has shrunk, or has removed this node")
		}
		return change(roster)
	})
	if err != nil {
		return service.Prefixed(attempt, err)
	}
	return nil
}
