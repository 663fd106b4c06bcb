package guard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"
)

// call sends one request and returns the fields of the reply. A guard replies immediately, so if
// ctx expires first, the guard is stopped or the host is stalled.
func (c *Client) call(ctx context.Context, v verb, args ...uint64) ([]string, error) {
	fields, err := c.exchange(ctx, v, args)
	if err != nil {
		return nil, fmt.Errorf("%s guest %s: %w", verbs[v].name, c.launch.Guest.Name, err)
	}
	return fields, nil
}

func (c *Client) exchange(ctx context.Context, v verb, args []uint64) ([]string, error) {
	replyCh := make(chan reply, 1)
	c.mu.Lock()
	if c.connErr != nil {
		c.mu.Unlock()
		return nil, c.disconnectError()
	}
	c.seq++
	r := request{tag: c.seq, verb: v}
	copy(r.args[:], args)
	c.pending[r.tag] = replyCh
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.pending, r.tag)
		c.mu.Unlock()
	}()
	if err := c.send(ctx, appendRequest(nil, r)); err != nil {
		if d, ok := ctx.Deadline(); ok && errors.Is(err, os.ErrDeadlineExceeded) && !time.Now().Before(d) {
			<-ctx.Done() // the socket deadline fired just before ctx's timer; the connection is still usable
			return nil, ctx.Err()
		}
		return nil, errors.Join(c.disconnectError(), err)
	}
	select {
	case r, ok := <-replyCh:
		if !ok {
			return nil, c.disconnectError()
		}
		return r.fields, r.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (c *Client) send(ctx context.Context, packet []byte) error {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	deadline := time.Now().Add(writeTimeout)
	if d, ok := ctx.Deadline(); ok && d.Before(deadline) {
		deadline = d
	}
	if err := c.conn.SetWriteDeadline(deadline); err != nil {
		return err
	}
	_, err := c.conn.Write(packet)
	return err
}

// disconnectError returns the error for a closed connection. The error matches ErrGone if QEMU has
// exited.
func (c *Client) disconnectError() error {
	if r, ok := c.QEMUExitRecord(); ok {
		return &QEMUExitedError{Record: &r, Detail: "the guard has exited"}
	}
	select {
	case <-c.done:
		return &QEMUExitedError{Detail: "the guard was killed"}
	default:
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.connErr != nil {
		return c.connErr
	}
	return ErrDetached
}

// Status returns the current state of the guard and its guest.
func (c *Client) Status(ctx context.Context) (Status, error) {
	fields, err := c.call(ctx, verbStatus)
	if err != nil {
		return Status{}, err
	}
	return decodeStatus(fields)
}

// RenewLease extends the lease for epoch to deadline (CLOCK_BOOTTIME ns, or NoLeaseDeadline) and thaws the
// guest if it is frozen. The deadline never moves earlier, unless it was NoLeaseDeadline. RenewLease fails
// with errStaleEpoch, errUnknownEpoch, ErrPastDeadline or ErrGone, and with errUnclaimed for a
// standby.
func (c *Client) RenewLease(ctx context.Context, epoch uint64, deadlineBoottimeNS int64) error {
	_, err := c.call(ctx, verbRenew, epoch, uint64(max(deadlineBoottimeNS, 0)))
	return err
}

// ActivateStandbyWithLease gives a standby QEMU, which was started with -incoming, its first lease.
// From then on that QEMU is the running guest. epoch is the lease's generation number and must not
// be lower than LaunchConfig.Epoch. The call succeeds only once. It fails with errNotStandby,
// errStaleEpoch, ErrPastDeadline or ErrGone.
func (c *Client) ActivateStandbyWithLease(ctx context.Context, epoch uint64, deadlineBoottimeNS int64) error {
	_, err := c.call(ctx, verbClaim, epoch, uint64(max(deadlineBoottimeNS, 0)))
	return err
}

// SetLeaseExpiryPolicy sets whether the guard freezes or kills the guest when the lease expires. It
// fails with errMalformed if the guard is from a release that lacks this request.
func (c *Client) SetLeaseExpiryPolicy(ctx context.Context, policy LeaseExpiryPolicy) error {
	n, ok := policy.wireNumber()
	if !ok {
		return fmt.Errorf("%w: isolation %q", errMalformed, policy)
	}
	_, err := c.call(ctx, verbIsolation, n)
	return err
}

// KillQEMUOfEpoch kills QEMU if its lease has the given epoch (generation number). It waits until
// QEMU has been reaped, after which none of QEMU's writes can reach a disk. On errStaleEpoch or
// errUnknownEpoch, QEMU was not killed.
func (c *Client) KillQEMUOfEpoch(ctx context.Context, epoch uint64) error {
	return c.callAndWaitExit(ctx, verbRevoke, epoch)
}

// Kill kills QEMU regardless of its epoch and waits until it has been reaped.
func (c *Client) Kill(ctx context.Context) error { return c.callAndWaitExit(ctx, verbKill) }

// Terminate sends SIGTERM to QEMU, kills it after timeout, and waits until it has been reaped. A
// frozen QEMU is killed immediately.
func (c *Client) Terminate(ctx context.Context, timeout time.Duration) error {
	return c.callAndWaitExit(ctx, verbTerminate, uint64(max(timeout, 0)))
}

func (c *Client) callAndWaitExit(ctx context.Context, v verb, args ...uint64) error {
	_, err := c.call(ctx, v, args...)
	if err != nil && !errors.Is(err, ErrGone) && !errors.Is(err, ErrDetached) {
		return err
	}
	select {
	case <-c.done:
		return nil
	case <-c.closing:
		return ErrDetached
	case <-c.hangup:
	case <-ctx.Done():
		return fmt.Errorf("%s guest %s: QEMU (pid %d) has not exited yet: %w", verbs[v].name, c.launch.Guest.Name, c.pid, ctx.Err())
	}
	// The connection closed. Either the guard exited, which also kills QEMU, or the guard only
	// dropped this client.
	select {
	case <-c.done:
		return nil
	case <-time.After(exitReportTimeout):
		return fmt.Errorf("%s guest %s: %w", verbs[v].name, c.launch.Guest.Name, ErrDetached)
	case <-ctx.Done():
		return fmt.Errorf("%s guest %s: %w", verbs[v].name, c.launch.Guest.Name, ctx.Err())
	}
}
