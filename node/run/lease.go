package run

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// renewTimeout limits one request to the guard, which normally answers within microseconds.
const renewTimeout = 500 * time.Millisecond

// guardKillTimeout limits the killing of an unresponsive guard.
const guardKillTimeout = time.Second

// guardGrace is how long after a lease expires the agent asks the guard whether it has frozen the
// guest, and guardStatusTimeout is how long it waits for the answer. Their sum must stay below
// ha.LeaseTiming.MaxGuestStopTime, the time that the partner allows for stopping the guest before a failover.
const (
	guardGrace         = 50 * time.Millisecond
	guardStatusTimeout = 100 * time.Millisecond
)

// frozenGuardTimeout is how long a guard that has frozen its guest may be unresponsive. On an
// overloaded host the guard is scheduled late, and killing the guest would lose its memory.
const frozenGuardTimeout = 10 * time.Second

// ForwardLeaseToGuard sends every new lease deadline to the machine's guard. It must be called as
// soon as the guard exists, because QEMU may take longer to start than a lease lasts. The returned
// function stops the forwarding and waits for it to end.
func (r *Runner) ForwardLeaseToGuard(g *state.Guest, guardClient vm.Guard, epoch uint64) (stop func()) {
	return r.ForwardLeaseToAdoptedGuard(g, guardClient, guard.Status{Epoch: epoch, Deadline: guardClient.LaunchConfig().DeadlineNS})
}

// ForwardLeaseToAdoptedGuard is like ForwardLeaseToGuard for a guard that has reported status. The deadline of its launch has
// long passed, so one slow answer would get a guest with a valid lease killed.
func (r *Runner) ForwardLeaseToAdoptedGuard(g *state.Guest, guardClient vm.Guard, status guard.Status) (stop func()) {
	return task.Start(context.Background(), func(ctx context.Context) {
		defer r.WatchGuard(guardClient.LaunchConfig())()
		var sent int64
		// enforced is the last deadline that the guard accepted, or 0 once it has passed and the agent has checked the freeze.
		enforced := status.Deadline
		isolation := guardClient.LaunchConfig().Isolation
		expiry := time.NewTimer(0)
		defer expiry.Stop()
		for {
			s, changed := g.Watch()
			if wanted := guard.LeaseExpiryPolicy(s.Record().Spec.Isolation); wanted != isolation {
				isolation = wanted
				updateIsolation(ctx, g, guardClient, wanted)
			}
			if s.Epoch() == status.Epoch && s.LeaseDeadline() != sent && s.LeaseDeadline() > g.Boot.NowNS() {
				if err := r.renew(ctx, g, guardClient, s, enforced); err == nil {
					sent, enforced = s.LeaseDeadline(), s.LeaseDeadline()
				}
			}
			if enforced != 0 && enforced != guard.NoLeaseDeadline {
				expiry.Reset(time.Duration(max(enforced-g.Boot.NowNS(), 0)) + guardGrace)
			}
			select {
			case <-changed:
			case <-expiry.C:
				if enforced != 0 && enforced != guard.NoLeaseDeadline {
					r.verifyFrozen(ctx, g, guardClient)
					sent, enforced = 0, 0
				}
			case <-ctx.Done():
				return
			case <-guardClient.Done():
				return
			}
		}
	})
}

// verifyFrozen checks that the guard has frozen the guest after its lease expired. If the guard is
// stopped or stuck and has not, verifyFrozen kills the guest. It then kills the guard, which would
// otherwise prevent the guest from starting again.
func (r *Runner) verifyFrozen(ctx context.Context, g *state.Guest, client vm.Guard) {
	var err error
	for begin := g.Boot.NowNS(); ; {
		var status guard.Status
		if status, err = statusWithin(ctx, client, guardStatusTimeout); ctx.Err() != nil || errors.Is(err, guard.ErrGone) {
			return
		}
		if err == nil && (status.Frozen || status.Deadline > g.Boot.NowNS()) {
			return
		}
		if !errors.Is(err, context.DeadlineExceeded) || g.Boot.NowNS()-begin > int64(frozenGuardTimeout) || !guard.IsProcessStopped(client.QEMUPID()) {
			break
		}
	}
	killErr := client.KillQEMUDirectly()
	killCtx, cancelKill := context.WithTimeout(context.WithoutCancel(ctx), guardKillTimeout)
	defer cancelKill()
	if failed := r.Platform.Guards().KillUnresponsive(killCtx, client.LaunchConfig().ConfigPath); failed != nil && !errors.Is(failed, guard.ErrGone) {
		g.Log.Warn("cannot kill a guard that does not answer", "error", failed)
	}
	text := fmt.Sprintf("the lease of %s has ended, but its guard did not freeze the guest, so the guest was killed (%v, %v)", g.Name(), err, killErr)
	r.Journal.Record(events.Alarm, "guard-failed", g.Name(), text)
}

func statusWithin(ctx context.Context, client vm.Guard, timeout time.Duration) (guard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return client.Status(ctx)
}

// updateIsolation tells a running guard what to do with the guest when its lease expires, after the
// user has changed that setting (isolation). A guard started by an older vmctl keeps its current
// setting.
func updateIsolation(ctx context.Context, g *state.Guest, client vm.Guard, wanted guard.LeaseExpiryPolicy) {
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	if err := client.SetLeaseExpiryPolicy(ctx, wanted); err != nil && ctx.Err() == nil {
		g.Log.Warn("the guard did not accept the new isolation setting; it takes effect at the next start", "isolation", wanted, "error", err)
	}
}

// renew sends the current lease deadline to the guard. enforced is the last deadline that the guard
// accepted. renew gives up on an unresponsive guard shortly after that deadline, when the agent
// must check that the guest is frozen.
func (r *Runner) renew(ctx context.Context, g *state.Guest, client vm.Guard, s state.State, enforced int64) error {
	timeout := renewTimeout
	if left := enforced - g.Boot.NowNS(); left > 0 {
		timeout = min(timeout, time.Duration(min(left, int64(renewTimeout)))+guardGrace)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var err error
	if s.PendingGuardArmRequestID() != 0 { // the new tiebreaker's lease may end sooner, and a guard lowers its deadline only from Forever
		err = client.RenewLease(ctx, s.Epoch(), guard.NoLeaseDeadline)
	}
	if err == nil {
		err = client.RenewLease(ctx, s.Epoch(), s.LeaseDeadline())
	}
	if err != nil {
		if ctx.Err() == nil {
			g.Log.Warn("the guard did not accept a lease", "error", err)
		}
		return err
	}
	if s.PendingGuardArmRequestID() != 0 {
		g.ClearGuardArmRequest(s.PendingGuardArmRequestID())
		r.Core.Submit(ha.GuardEnforcesLease{Guest: ha.GuestID(g.ID), EnforcementRequestID: s.PendingGuardArmRequestID()})
	}
	return nil
}
