package guest

import (
	"context"
	"errors"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/vm/guard"
)

// KillIfSwitchedOver kills the guest's local QEMU if leaseRecord shows that this node has handed
// the guest to the peer. Such a QEMU may exist if a previous agent could not tell whether the
// handover was stored, and continued the guest. Call KillIfSwitchedOver before the peer is told of
// the handover, or the guest would run twice.
func (a *Manager) KillIfSwitchedOver(leaseRecord ha.GuestRecord) {
	g := a.Get(seat.Of(leaseRecord.Guest).UUID)
	if g == nil || !leaseRecord.Handed {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
	defer cancel()
	err := guard.KillUnresponsive(ctx, g.Layout.GuardConfigPath())
	if err != nil && !errors.Is(err, guard.ErrNoGuard) && !errors.Is(err, guard.ErrGone) {
		g.Log.Warn("cannot kill a guest whose ownership was transferred", "owner", leaseRecord.Owner, "error", err)
	}
}
