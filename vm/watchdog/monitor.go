package watchdog

import (
	"context"
	"errors"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
)

// statusTimeout limits a status request. A healthy guard replies immediately.
const statusTimeout = 50 * time.Millisecond

// monitorGuard polls a guard until its QEMU has exited. If the guard is unresponsive or was killed,
// its last report stays in effect.
func (d *daemon) monitorGuard(ctx context.Context, id int, c *guard.Client) {
	defer c.Close()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			timer.Reset(d.pollGuard(ctx, id, c))
		case <-c.QEMUExited():
			d.send(ctx, report{id: id, gone: true})
			return
		case <-ctx.Done():
			return
		}
	}
}

func (d *daemon) pollGuard(ctx context.Context, id int, c *guard.Client) time.Duration {
	statusCtx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	askedAt := boottime.NowNS()
	s, err := c.Status(statusCtx)
	if err != nil {
		if errors.Is(err, guard.ErrDetached) {
			return time.Second // the connection will not recover; just wait for QEMU to exit
		}
		return statusTimeout / 5
	}
	d.send(ctx, report{id: id, guestState: stateOf(s, askedAt)})
	return nextPollDelay(s, boottime.NowNS())
}

// stateOf extracts the lease deadline from a guard's status. If the guest is stopped, it also
// records at, the time of the status request.
func stateOf(s guard.Status, at int64) guestState {
	state := guestState{deadline: s.Deadline}
	if s.AllThreadsStopped || guard.IsProcessKilled(s.PID) {
		state.stoppedAt = at
	}
	return state
}

func (d *daemon) send(ctx context.Context, r report) {
	select {
	case d.reports <- r:
	case <-ctx.Done():
	}
}
