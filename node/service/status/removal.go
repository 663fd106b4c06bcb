package status

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
)

const reasonShutOut = "the cluster does not accept this host, which therefore runs no guest"

// removalNote describes what follows for a guest if this host or its owner is out of the cluster, or returns "".
func (s *Service) removalNote(g *guest.Guest) string {
	owner := g.OwnerName()
	switch {
	case s.Peers.IsShutOut():
		return reasonShutOut + "; `vmctl alarm ls` says why, and what to do"
	case s.HasRemovedOwner(g):
		return fmt.Sprintf("its owner %s was removed. %s", owner, strings.TrimSuffix(s.AdviseRecovery(g), "."))
	case !g.IsOwner() && s.Peers.IsRevoked(owner):
		return fmt.Sprintf("its owner %s is revoked. Once that host is off, `vmctl cluster remove %[1]s --confirm-off` names the next steps", owner)
	}

	node := s.disowningNode(g)
	if node == "" {
		return ""
	}
	return fmt.Sprintf("node %s does not know that it owns the guest, because its host was replaced or has lost its database. %s",
		node, strings.TrimSuffix(s.AdviseRecoveryOfDisowned(g, node), "."))
}

// disowningNode returns the node that the others take for the owner of a guest without a replica, if that node itself knows of no
// owner. Otherwise it returns "".
func (s *Service) disowningNode(g *guest.Guest) string {
	now := g.State()
	if now.IsOwner() || !s.HasNoReplica(g) {
		return ""
	}

	claimed := string(now.Owner())
	nodes := []string{claimed}
	if claimed == "" {
		nodes = s.Peers.Reachable()
	}
	owners := cluster.AskAll(nodes, func(node string) (string, error) {
		ctx := context.Background()
		v, err := peerapi.Call(ctx, s.Peers, node, func(peer *api.Client, ctx context.Context) (api.VM, error) { return peer.VM(ctx, g.ID) })
		return v.Owner, err
	})

	switch {
	case claimed == "" && slices.Contains(owners, s.Node):
		return s.Node
	case slices.Contains(owners, ""):
		return claimed
	}
	return ""
}
