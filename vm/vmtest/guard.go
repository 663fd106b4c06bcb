package vmtest

import (
	"context"
	"errors"
	"math"
	"os"
	"syscall"
	"time"

	"github.com/cilium/ebpf"

	"vmctl/vm/guard"
	"vmctl/vm/uffd"
)

// noPID is above the kernel's limit, so that nothing reaches a real process.
const noPID = math.MaxInt32

type guardLease struct {
	epoch     uint64
	deadline  int64
	isStandby bool
	isolation guard.LeaseExpiryPolicy
	timer     *time.Timer // kills QEMU at the deadline
}

func (l *guardLease) stopTimer() {
	if l.timer != nil {
		l.timer.Stop()
	}
}

func (q *qemu) isFrozen() bool { return !q.lease.isStandby && q.boot.NowNS() >= q.lease.deadline }

func (q *qemu) onLeaseChange() {
	q.host.site.checkRunsOnce(q)
	q.wake()

	q.lease.stopTimer()
	if q.lease.isolation != guard.KillOnLeaseExpiry || q.lease.deadline == guard.NoLeaseDeadline {
		return
	}
	q.lease.timer = time.AfterFunc(time.Duration(q.lease.deadline-q.boot.NowNS()), func() {
		q.host.site.mu.Lock()
		defer q.host.site.mu.Unlock()
		if q.isFrozen() {
			q.exit(guard.ReasonKilledAtExpiry, syscall.SIGKILL)
		}
	})
}

// checkpointPause is the latest pause that an agent has announced.
type checkpointPause struct {
	id        uint64
	owner     *conn // nil once the pause has ended
	isAborted bool
	timer     *time.Timer
}

func (p *checkpointPause) stopTimer() {
	if p.timer != nil {
		p.timer.Stop()
	}
}

func (q *qemu) abortPause() {
	if !q.isGone {
		q.pause.isAborted = true
		q.resume()
	}
}

func (q *qemu) dropPauseOf(c *conn) {
	if q.pause.owner == c {
		q.pause.owner = nil
		q.pause.stopTimer()
		q.abortPause()
	}
}

// guardConn implements vm.Guard.
type guardConn struct{ *conn }

// request calls handle under the lock, if the guard can be reached.
func (c guardConn) request(handle func(q *qemu) error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.isClosed:
		return guard.ErrDetached
	case c.qemu.isGone:
		return &guard.QEMUExitedError{Record: c.qemu.record}
	}
	return handle(c.qemu)
}

func (c guardConn) Status(context.Context) (status guard.Status, err error) {
	err = c.request(func(q *qemu) error {
		status = guard.Status{
			PID: noPID, UUID: q.config.Guest.UUID, LaunchID: q.config.ID,
			Epoch: q.lease.epoch, Deadline: q.lease.deadline, Standby: q.lease.isStandby,
			Frozen: q.isFrozen(), AllThreadsStopped: q.isFrozen(), LastPauseID: q.pause.id,
		}
		if q.pause.owner != nil {
			status.OpenPauseID = q.pause.id
			status.PauseAborted = q.pause.isAborted
		}
		return nil
	})
	return status, err
}

func (c guardConn) ActivateStandbyWithLease(_ context.Context, epoch uint64, deadline int64) error {
	return c.request(func(q *qemu) error {
		switch {
		case !q.lease.isStandby:
			return errors.New("not a standby")
		case epoch < q.lease.epoch:
			return errors.New("stale epoch")
		case deadline <= q.boot.NowNS():
			return guard.ErrPastDeadline
		}

		q.lease.epoch = epoch
		q.lease.deadline = deadline
		q.lease.isStandby = false
		q.onLeaseChange()
		return nil
	})
}

func (c guardConn) RenewLease(_ context.Context, epoch uint64, deadline int64) error {
	return c.request(func(q *qemu) error {
		switch {
		case q.lease.isStandby:
			return errors.New("the standby has not been claimed")
		case epoch != q.lease.epoch:
			return errors.New("another epoch")
		case deadline <= q.boot.NowNS():
			return guard.ErrPastDeadline
		}

		if deadline > q.lease.deadline || q.lease.deadline == guard.NoLeaseDeadline {
			q.lease.deadline = deadline
		}
		q.onLeaseChange()
		return nil
	})
}

func (c guardConn) SetLeaseExpiryPolicy(_ context.Context, policy guard.LeaseExpiryPolicy) error {
	return c.request(func(q *qemu) error {
		q.lease.isolation = policy
		q.onLeaseChange()
		return nil
	})
}

func (c guardConn) AnnouncePause(_ context.Context, id uint64, timeout time.Duration) error {
	return c.request(func(q *qemu) error {
		switch {
		case q.lease.isStandby:
			return errors.New("the standby has not been claimed")
		case q.pause.owner != nil:
			return errors.New("a pause is still under way")
		case id <= q.pause.id:
			return errors.New("pause id was used before")
		}

		q.pause = checkpointPause{id: id, owner: c.conn}
		q.pause.timer = time.AfterFunc(timeout, func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			if q.pause.id == id && q.pause.owner != nil {
				q.abortPause()
			}
		})
		return nil
	})
}

func (c guardConn) EndPause(_ context.Context, id uint64) (isAborted bool, err error) {
	err = c.request(func(q *qemu) error {
		if id != q.pause.id || (q.pause.owner == nil && !q.pause.isAborted) {
			return errors.New("unknown pause")
		}

		q.pause.owner = nil
		q.pause.stopTimer()
		isAborted = q.pause.isAborted
		return nil
	})
	return isAborted, err
}

// end ignores a QEMU that has exited.
func (c guardConn) end(how func(q *qemu)) error {
	err := c.request(func(q *qemu) error {
		how(q)
		return nil
	})
	if errors.Is(err, guard.ErrGone) {
		return nil
	}
	return err
}

func (c guardConn) Kill(context.Context) error {
	return c.end(func(q *qemu) { q.exit(guard.ReasonKilled, syscall.SIGKILL) })
}

func (c guardConn) KillQEMUDirectly() error {
	return c.end(func(q *qemu) { q.exit(guard.ReasonExited, syscall.SIGKILL) })
}

func (c guardConn) Terminate(context.Context, time.Duration) error {
	return c.end(func(q *qemu) {
		q.emit("SHUTDOWN", `{"guest": false, "reason": "host-signal"}`)
		q.exit(guard.ReasonTerminated, 0)
	})
}

func (c guardConn) QEMUExitRecord() (_ guard.ExitRecord, isKnown bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.qemu.record == nil {
		return guard.ExitRecord{}, false
	}
	return *c.qemu.record, true
}

func (c guardConn) QEMUPID() int { return noPID }

func (c guardConn) LaunchConfig() guard.LaunchConfig { return c.qemu.config }

func (c guardConn) QEMUExited() <-chan struct{} { return c.done }

func (c guardConn) Done() <-chan struct{} { return c.done }

func (guardConn) DupCutoffMap(context.Context) (*ebpf.Map, error) { return nil, errors.ErrUnsupported }

func (guardConn) CreateUserfaultFD(context.Context, uffd.WriteFaultMode) error {
	return errors.ErrUnsupported
}

func (guardConn) DupUserfaultFD(context.Context) (*os.File, uffd.WriteFaultMode, error) {
	return nil, "", errors.ErrUnsupported
}

func (guardConn) RenewWriteFaultWatchdog(context.Context, uffd.AddressRange) error {
	return errors.ErrUnsupported
}
