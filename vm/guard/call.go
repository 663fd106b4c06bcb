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
	words, err := c.exchange(ctx, v, args)
	if err != nil {
		return nil, fmt.Errorf("%s guest %s: %w", verbs[v].word, c.launch.Guest.Name, err)
	}
	return words, nil
}

func (c *Client) exchange(ctx context.Context, v verb, args []uint64) ([]string, error) {
	answer := make(chan reply, 1)
	c.mu.Lock()
	if c.broken != nil {
		c.mu.Unlock()
		return nil, c.lost()
	}
	c.seq++
	r := request{tag: c.seq, verb: v}
	copy(r.args[:], args)
	c.pending[r.tag] = answer
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.pending, r.tag)
		c.mu.Unlock()
	}()
	if err := c.send(ctx, appendRequest(nil, r)); err != nil {
		if d, ok := ctx.Deadline(); ok && errors.Is(err, os.ErrDeadlineExceeded) && !time.Now().Before(d) {
			<-ctx.Done() // the ctx timer lags the socket deadline; the connection is still usable
			return nil, ctx.Err()
		}
		return nil, errors.Join(c.lost(), err)
	}
	select {
	case r, ok := <-answer:
		if !ok {
			return nil, c.lost()
		}
		return r.words, r.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (c *Client) send(ctx context.Context, packet []byte) error {
	c.write.Lock()
	defer c.write.Unlock()
	until := time.Now().Add(writeBound)
	if d, ok := ctx.Deadline(); ok && d.Before(until) {
		until = d
	}
	if err := c.conn.SetWriteDeadline(until); err != nil {
		return err
	}
	_, err := c.conn.Write(packet)
	return err
}

// disconnectError returns the error for a closed connection. The error matches ErrGone if QEMU has
// exited.
func (c *Client) lost() error {
	if r, ok := c.Exit(); ok {
		return &GoneError{Record: &r, Detail: "the guard has ended"}
	}
	select {
	case <-c.done:
		return &GoneError{Detail: "the guard was killed"}
	default:
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.broken != nil {
		return c.broken
	}
	return ErrDetached
}

// Status returns the current state of the guard and its guest.
func (c *Client) Status(ctx context.Context) (Status, error) {
	words, err := c.call(ctx, verbStatus)
	if err != nil {
		return Status{}, err
	}
	return decodeStatus(words)
}

// Renew extends the lease for epoch to deadline (CLOCK_BOOTTIME ns, or Forever) and thaws the guest
// if it is frozen. The deadline never moves earlier, unless it was Forever. Renew fails with
// errStaleEpoch, errUnknownEpoch, errPastDeadline or ErrGone, and with errUnclaimed for a standby.
func (c *Client) Renew(ctx context.Context, epoch uint64, deadline int64) error {
	_, err := c.call(ctx, verbRenew, epoch, uint64(max(deadline, 0)))
	return err
}

// Claim promotes a standby QEMU (Launch.Standby) to the running guest under the given epoch and
// deadline. The epoch must not be lower than the launch epoch. A standby can be claimed only once.
// Claim fails with errNotStandby, errStaleEpoch, errPastDeadline or ErrGone.
func (c *Client) Claim(ctx context.Context, epoch uint64, deadline int64) error {
	_, err := c.call(ctx, verbClaim, epoch, uint64(max(deadline, 0)))
	return err
}

// SetIsolation changes what happens when the lease expires. It fails with errMalformed if the guard
// predates this request.
func (c *Client) SetIsolation(ctx context.Context, i Isolation) error {
	n, ok := i.number()
	if !ok {
		return fmt.Errorf("%w: isolation %q", errMalformed, i)
	}
	_, err := c.call(ctx, verbIsolation, n)
	return err
}

// Revoke kills the QEMU that runs under epoch and waits until it has been reaped, after which none
// of its writes can reach a disk. On errStaleEpoch or errUnknownEpoch, QEMU was not killed.
func (c *Client) Revoke(ctx context.Context, epoch uint64) error {
	return c.finish(ctx, verbRevoke, epoch)
}

// Kill kills QEMU regardless of its epoch and waits until it has been reaped.
func (c *Client) Kill(ctx context.Context) error { return c.finish(ctx, verbKill) }

// Terminate sends SIGTERM to QEMU, kills it after timeout, and waits until it has been reaped. A
// frozen QEMU is killed immediately.
func (c *Client) Terminate(ctx context.Context, bound time.Duration) error {
	return c.finish(ctx, verbTerminate, uint64(max(bound, 0)))
}

func (c *Client) finish(ctx context.Context, v verb, args ...uint64) error {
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
		return fmt.Errorf("%s guest %s: QEMU (pid %d) is not gone yet: %w", verbs[v].word, c.launch.Guest.Name, c.pid, ctx.Err())
	}
	// The connection closed. If the guard exited, QEMU exits too, but the guard may only have
	// dropped this client.
	select {
	case <-c.done:
		return nil
	case <-time.After(newsBound):
		return fmt.Errorf("%s guest %s: %w", verbs[v].word, c.launch.Guest.Name, ErrDetached)
	case <-ctx.Done():
		return fmt.Errorf("%s guest %s: %w", verbs[v].word, c.launch.Guest.Name, ctx.Err())
	}
}
