package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/vm/wait"
)

// This file keeps guests off a removed host that reaches only the witness. Unlike a node's refusal, the witness's is not final,
// because a thief can revoke the remaining host there.

// witnessCallInterval is well below the time for which a guest without a lease waits after a boot.
const witnessCallInterval = 2 * time.Second

// askWitnessWhileAlone has the witness say whether this host is still in the cluster while no node can, until ctx is done.
func (s *Service) askWitnessWhileAlone(ctx context.Context) {
	members := s.Peers.Members
	for wait.Sleep(ctx, witnessCallInterval) {
		id := members.Identity()
		wasRefused := members.IsRefusedByWitness()
		if id == nil || !members.IsTrusted() || (!wasRefused && len(s.Peers.Reachable()) > 0) {
			continue
		}

		isRefused := s.isRefusedByWitness(ctx, wasRefused)
		store := func() error { return members.SetRefusedByWitness(id, isRefused) }
		var err error
		switch {
		case ctx.Err() != nil:
		case isRefused:
			err = store()
		case wasRefused:
			err = s.adopter.reloadCoreAfter(ctx, 0, store) // a new core grants the withheld leases again
		}
		if err != nil && ctx.Err() == nil {
			s.Journal.RecordThrottled(events.Warning, alarmRefused, "", "cannot store the witness's answer: "+err.Error())
		}
	}
}

// isRefusedByWitness reports whether the witness calls this host revoked, and neither a node nor this host's operator contradicts
// it. The former answer stands while the witness is silent.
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
	isRefused := cluster.IsRevocation(err) || (former && err != nil)
	return isRefused && len(s.Peers.Reachable()) == 0
}

func (s *Service) unrevokedPeers() []string {
	return slices.DeleteFunc(s.Peers.Names(), s.Peers.IsRevoked)
}

func (s *Service) describeWitnessRefusal() string {
	var commands []string
	for _, node := range s.unrevokedPeers() {
		commands = append(commands, "`vmctl cluster revoke "+node+"`")
	}
	return fmt.Sprintf("the witness says that this host was removed or replaced as node %s, or revoked, so it runs no guest. "+
		"If that is right, run `vmctl cluster leave` here. If a thief has done that with a stolen host, run %s here",
		s.Node, strings.Join(commands, " and "))
}
