package membership

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/cluster"
	"vmctl/vm/wait"
)

// This file keeps guests off a removed host that reaches the witness, but no member. Unlike a node's refusal, the witness's is not final,
// because a thief can revoke the remaining host there.

// witnessCallInterval is well below the time for which a guest without a lease waits after a boot.
const witnessCallInterval = 2 * time.Second

// askWitnessWhileInMinority has the witness say whether this host is still in the cluster, until ctx is done. The nodes that it
// reaches may have been removed with it. Only a majority of them outweighs the witness, so that a thief cannot stop a working site.
func (s *Service) askWitnessWhileInMinority(ctx context.Context) {
	lacksMajority := func() bool {
		present := len(s.Peers.Reachable()) + 1
		return 2*present <= len(s.Peers.AllNodes())
	}
	for wait.Sleep(ctx, witnessCallInterval) {
		if s.Peers.Members.IsRefusedByWitness() || lacksMajority() {
			s.askWitness(ctx, lacksMajority)
		}
	}
}

// askWitnessAfterBoot believes the witness even against other nodes, which may have been removed together with this one. That
// stops no guest, because none runs yet.
func (s *Service) askWitnessAfterBoot(ctx context.Context) {
	if s.Peers.Members.Gate().HasRebooted() {
		s.askWitness(ctx, func() bool { return true })
	}
}

// askWitness stores the witness's answer. isBelieved reports whether a new refusal counts.
func (s *Service) askWitness(ctx context.Context, isBelieved func() bool) {
	members := s.Peers.Members
	id := members.Identity()
	if id == nil || !members.IsTrusted() {
		return
	}

	wasRefused := members.IsRefusedByWitness()
	isRefused := s.isRefusedByWitness(ctx, wasRefused)
	store := func() error { return members.SetRefusedByWitness(id, isRefused) }
	var err error
	switch {
	case ctx.Err() != nil:
	case isRefused && (wasRefused || isBelieved()):
		err = store()
	case wasRefused:
		err = s.adopter.reloadCoreAfter(ctx, 0, store) // a new core grants the withheld leases again
	}
	if err != nil && ctx.Err() == nil {
		s.Log.Warn("cannot store the witness's answer; will retry", "error", err)
	}
}

// isRefusedByWitness reports whether the witness calls this host revoked, and this host's operator has not contradicted it by
// revoking all others. The former answer stands while the witness is silent.
func (s *Service) isRefusedByWitness(ctx context.Context, former bool) bool {
	members := s.Peers.Members
	witness, err := currentWitness(ctx, members, s.core)
	if err != nil {
		return former
	}
	if witness == "" || len(s.unrevokedPeers()) == 0 {
		return false
	}

	err = members.Probe(ctx, witness)
	return cluster.IsRevocation(err) || (former && err != nil)
}

func (s *Service) unrevokedPeers() []string {
	return slices.DeleteFunc(s.Peers.Names(), s.Peers.IsRevoked)
}

func (s *Service) describeWitnessRefusal() string {
	remedy := "`vmctl cluster revoke NODE --witness-token TOKEN`, with that host's name and a token of `vmctl witness token --cluster NAME`"
	if others := s.unrevokedPeers(); len(others) == 1 && !s.Peers.IsReachable(others[0]) {
		remedy = "`vmctl cluster revoke " + others[0] + "`"
	}
	return fmt.Sprintf("the witness says that this host was removed or replaced as node %s, or revoked, so it runs no guest. "+
		"If that is right, run `vmctl cluster leave` here. If a thief has done that with a stolen host, run %s", s.Node, remedy)
}
