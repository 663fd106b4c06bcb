package guest

import (
	"context"
	"errors"

	"vmctl/ha"
	"vmctl/vm/guard"
)

// KillIfSwitchedOver kills any local QEMU process of a guest that this node has switched over to the
// peer, according to the guest's lease record. A previous agent may have continued the guest
// without knowing whether the switchover had been stored. KillIfSwitchedOver must run before this
// agent tells the peer about the switchover.
func (a *Manager) KillIfSwitchedOver(leaseRecord ha.GuestRecord) {
	g := a.Get(string(leaseRecord.Guest))
	if g == nil || !leaseRecord.Handed {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
	defer cancel()
	err := guard.KillUnresponsive(ctx, g.Layout.GuardConfigPath())
	if err != nil && !errors.Is(err, guard.ErrNoGuard) && !errors.Is(err, guard.ErrGone) {
		g.Log.Warn("cannot kill a guest whose ownership was transferred to the peer", "error", err)
	}
}
