package guest

import (
	"context"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/state"
	"vmctl/vm"
)

// IsInSync reports whether the guest is running with a replica that is in sync. It works on both
// the owner and the peer.
func (g *Guest) Whole(ctx context.Context) bool {
	now := g.Now()
	if own := now.Mine(); own || now.Record.Spec.Protection.Level == vm.ProtectNone {
		return own && now.Phase == state.Synced
	}
	whole := false
	err := g.host.Core.Inspect(ctx, func(c *ha.Core) {
		status := c.Status()
		for _, k := range status.Guests {
			if string(k.Guest) == g.ID {
				whole = k.Ready && !k.Outdated && lease.Recently(status, status.PeerHeard)
			}
		}
	})
	return err == nil && whole
}
