package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/vm/wait"
)

// This file has the commands that change the keyring. Each commits with one write, and then watches MaintainKeys do the rest.

// Revoke shuts out the host of another node. It needs neither that host nor a quorum. The node keeps its name and its votes, and
// counts as unreachable.
func (s *Service) Revoke(ctx context.Context, options api.RevokeOptions) (api.Cluster, error) {
	node, members := options.Node, s.Peers.Members
	attempt := fmt.Sprintf("revoke node %.70s", node)
	if err := s.checkMayChangeKeys(attempt); err != nil {
		return api.Cluster{}, err
	}
	pin, isKnown := members.Keyring().Pins[node]
	switch {
	case !isKnown:
		return api.Cluster{}, api.Errorf(api.NotFound, "no node is named %.70q", node).WithHint("`vmctl cluster status` lists them.")
	case node == s.Node:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: that is this node", attempt).WithHint("Run the command on another node.")
	}
	overrule, err := s.prepareOverride(options.WitnessToken)
	if err == nil {
		err = members.Revoke(node)
	}
	if err != nil {
		return api.Cluster{}, service.Prefixed(attempt, err)
	}
	if !pin.IsRevoked() {
		s.Journal.Record(events.Warning, "node-revoked", "", "the host of node "+node+" was revoked")
	}
	exposed := s.exposures(node)
	if err := overrule(ctx); err != nil {
		return api.Cluster{}, service.Prefixed("node "+node+" is revoked, but the witness has kept its pins", err)
	}
	s.awaitKeys(ctx, node)
	view, err := s.reporter.Cluster(ctx)
	view.Exposed, view.Warnings = exposed, s.stepsAfterRevocation(node)
	return view, err
}

func (s *Service) checkMayChangeKeys(attempt string) error {
	switch members := s.Peers.Members; {
	case members.Identity() == nil:
		return cluster.NotInClusterError(attempt)
	case !members.IsTrusted() || members.IsExpelled(s.Node):
		return api.Errorf(api.Unsafe, "%s: the cluster does not accept this node", attempt).WithHint("See `vmctl status`.")
	}
	return nil
}

// prepareOverride checks a witness's token, and returns the call that replaces that witness's pins with this node's.
func (s *Service) prepareOverride(tokenText string) (func(context.Context) error, error) {
	if tokenText == "" {
		return func(context.Context) error { return nil }, nil
	}
	token, err := transport.ParseOneTimeToken(tokenText, transport.WitnessToken)
	if err != nil {
		return nil, api.Errorf(api.Usage, "%v", err)
	}
	record, id := s.Peers.Members.MembershipAndTLSIdentity()
	witness, ok := record.Witness(ha.NodeID(transport.WitnessID(token.Fingerprint)))
	if !ok {
		return nil, api.Errorf(api.Usage, "the token is not from a witness of this cluster")
	}
	return func(ctx context.Context) error {
		if _, err := cmp.Or(s.Peers.Members.Identity(), id).EnrolWithWitness(ctx, s.Peers.Members.Network(), witness.Addr, token); err != nil {
			return cluster.ConnectErrorWithHint(err, "Repeat the command when the witness answers.", "Check the witness's address in `vmctl cluster status`.")
		}
		return s.sendPins(ctx, witness.ID)
	}, nil
}

func (s *Service) stepsAfterRevocation(node string) (steps []string) {
	var owned []string
	for _, g := range s.Guests.List() {
		if g.OwnerName() == node {
			owned = append(owned, g.Name())
		}
	}
	if len(owned) > 0 {
		steps = append(steps, fmt.Sprintf("node %s still owns %s: a revocation counts as a failure of the host, so see `vmctl status` for what fails over",
			node, strings.Join(owned, ", ")))
	}
	switch {
	case !s.Peers.IsMember(node):
		return steps
	case s.Peers.Members.IsGrown():
		return append(steps, fmt.Sprintf("node %s is listed until you run `vmctl cluster remove %[1]s --confirm-off`", node))
	}
	return append(steps, fmt.Sprintf("node %s is listed until a new host joins under that name", node))
}

// RotateKeys replaces the cluster's CA and the key of every node. A node or witness that is away follows when it returns.
func (s *Service) RotateKeys(ctx context.Context) (api.Cluster, error) {
	const attempt = "rotate the keys"
	if err := s.checkMayChangeKeys(attempt); err != nil {
		return api.Cluster{}, err
	}
	if running, err := s.Guests.HostOperations(); err != nil {
		return api.Cluster{}, service.Prefixed(attempt, err)
	} else if running.Has(operation.OfKind(operation.Upgrade)) { // etcd's restart could halt it
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: the site's upgrade has not ended", attempt).
			WithHint("Wait for it, or give it up with `vmctl upgrade pause --drop`.")
	}
	s.Peers.SyncAll(ctx)
	witness, err := currentWitness(ctx, s.Peers.Members, s.core)
	if err != nil {
		return api.Cluster{}, err
	}
	if witness != "" {
		_ = s.sendPins(ctx, witness) // an earlier receipt suffices, unless the witness now says otherwise
	}
	record, _ := s.Peers.Members.MembershipAndTLSIdentity()
	if names := unpinned(record, witness); len(names) > 0 {
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s may not have pinned the keys yet, and would then refuse the new ones", attempt, strings.Join(names, ", ")).
			WithHint("First start or remove each of them.")
	}
	if names := farBehind(record, witness); len(names) > 0 {
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: %s has missed %d rotations, and would not recognize the others after one more",
			attempt, strings.Join(names, ", "), keyring.MaxMissedRotations).WithHint("First start or remove it.")
	}
	if err := s.Peers.Members.RequestRotation(); err != nil {
		return api.Cluster{}, service.Prefixed(attempt, err)
	}
	s.awaitKeys(ctx, "")
	return s.reporter.Cluster(ctx)
}

// keysTimeout spans the removal of an etcd member, and two restarts of etcd.
const keysTimeout = 20 * time.Second

// awaitKeys waits until all who answer have followed a change of the keyring, and until the named node, if any, is shut out.
func (s *Service) awaitKeys(ctx context.Context, leaving string) {
	ctx, cancel := context.WithTimeout(ctx, keysTimeout)
	defer cancel()
	witness, _ := currentWitness(ctx, s.Peers.Members, s.core)
	isWitnessUp := witness != ""
	for ; ctx.Err() == nil; wait.Sleep(ctx, 50*time.Millisecond) {
		record, _ := s.Peers.Members.MembershipAndTLSIdentity()
		keys := record.Keys
		if isWitnessUp && record.Receipts[witness].Digest != keys.WitnessDigest() {
			err := s.sendPins(ctx, witness)
			if errors.Is(err, cluster.ErrOtherPins) { // it may have heard from another node first
				s.Peers.SyncAll(ctx)
			}
			isWitnessUp = err == nil || s.Peers.Members.Keyring().WitnessDigest() != keys.WitnessDigest()
			continue
		}
		hasQuorum := s.mayEtcdHaveQuorum(record)
		switch {
		case leaving != "" && !keys.Pins[leaving].IsRevoked():
		case keys.NeedsNewAuthority() && len(unpinned(record, witness)) == 0 && hasQuorum:
		case slices.ContainsFunc(keys.Unconfirmed(), s.Peers.IsReachable):
		case record.Roster.IsActive() && hasQuorum && !s.registry.HasFollowedKeys(ctx):
		default:
			return
		}
	}
}

// mayEtcdHaveQuorum is true outside a grown cluster.
func (s *Service) mayEtcdHaveQuorum(record cluster.MembershipRecord) bool {
	if !record.Roster.IsActive() || record.Roster.External != nil {
		return true
	}
	margin := 0
	for _, m := range record.Roster.Etcd {
		switch {
		case m.Learner:
		case s.Peers.Silence(m.Node) == 0 && !record.Keys.Pins[m.Node].IsRevoked():
			margin++
		default:
			margin--
		}
	}
	return margin > 0
}
