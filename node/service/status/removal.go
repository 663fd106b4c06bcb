package status

import (
	"fmt"
	"strings"

	"vmctl/node/guest"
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
	return ""
}
