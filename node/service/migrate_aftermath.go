package service

import (
	"context"
	"fmt"

	"vmctl/node/lease"
	"vmctl/vm/guard"
)

// DescribeStateAfterAbort describes a guest that an aborted migration has left stopped, frozen or about to
// freeze. It returns text to append to the error message and a hint for the user, or "" if the
// guest runs as before. Even an unprotected guest can freeze, because it needs a lease during a
// migration.
func (j *migrationJob) DescribeStateAfterAbort() (text, hint string) {
	g := j.guest
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	_ = g.WaitForExitHandling(ctx)
	now, name := g.State(), g.Name()
	hint = fmt.Sprintf("%s continues by itself as soon as the peer or the witness answers. See `vmctl ha why %s`.", name, name)
	switch left := float64(now.LeaseDeadline()-guard.BoottimeNS()) / 1e9; {
	case !now.IsRunning() && now.ShouldRun() && now.FailureReason() != "":
		return "; " + now.FailureReason(), ""
	case !now.IsRunning():
		return "", ""
	case isFrozen(ctx, g):
		return "; it is frozen there, because " + reasonNoLease, hint
	case now.LeaseDeadline() != guard.NoLeaseDeadline && j.isIsolated(ctx):
		return fmt.Sprintf("; neither the peer nor the witness answers, so it will be frozen there in %.1f s, when its lease ends", max(left, 0)), hint
	}
	return "", ""
}

// isIsolated reports whether this node can reach neither the peer nor the witness.
func (j *migrationJob) isIsolated(ctx context.Context) (isolated bool) {
	now, err := j.Commands.Core.GuestStatus(ctx, j.guest.ID)
	return err == nil && !lease.IsVoterReachable(now, now.PeerLastSeen) && !lease.IsVoterReachable(now, now.WitnessLastSeen)
}
