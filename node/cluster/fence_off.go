package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"
)

// PowerState is a node's power state as reported by a fence device.
type PowerState int

// Power states. PowerUnknown means that the device gave no clear answer.
const (
	PowerUnknown PowerState = iota
	PowerOn
	PowerOff
)

// String returns "unknown", "on" or "off".
func (p PowerState) String() string { return [...]string{"unknown", "on", "off"}[p] }

// fenceRetryInterval is the time between two invocations of a fence agent.
const fenceRetryInterval = time.Second

func (d FenceDevice) timeout() time.Duration {
	if d.Timeout == 0 {
		return defaultFenceTimeout
	}
	return d.Timeout
}

// PowerOff powers the node off and returns nil only if the device has confirmed that it is off. It
// waits for Delay first, and returns after at most Delay + Timeout, plus one second to kill the
// fence agent. If ctx is done it stops immediately, but a request that was already sent may still
// take effect. Errors wrap ErrFenceAgent or ErrFenceNotConfirmed.
func (d FenceDevice) PowerOff(ctx context.Context, log *slog.Logger) error {
	began := time.Now()
	ctx, cancel := context.WithTimeoutCause(ctx, d.Delay+d.timeout(), errors.New("the fencing timeout has expired"))
	defer cancel()
	a, err := d.prepare(ctx, log)
	if err != nil {
		return err
	}
	if d.Delay > 0 {
		a.log.Info("waiting before fencing", "delay", d.Delay)
		if err := sleep(ctx, d.Delay-time.Since(began)); err != nil {
			return fmt.Errorf("%w: nothing was sent to the device: %w", ErrFenceAgent, err)
		}
	}
	if err := a.off(ctx); err != nil {
		return err
	}
	return a.confirm(ctx)
}

// off repeats the off action until the fence agent accepts it.
func (a *fenceAgent) off(ctx context.Context) error {
	for {
		r, lastOutput, err := a.invoke(ctx, "off")
		if err == nil {
			if r.code == 0 {
				return nil
			}
			err = fmt.Errorf("exit code %d: %s", r.code, lastOutput)
		}
		err = fmt.Errorf("%w: power off with %s: %w", ErrFenceAgent, a.device.Agent, err)
		if stopped := sleep(ctx, fenceRetryInterval); stopped != nil {
			return fmt.Errorf("%w (%w)", err, stopped)
		}
	}
}

// confirm polls the status until the node is off.
func (a *fenceAgent) confirm(ctx context.Context) error {
	for {
		power, err := a.status(ctx)
		if power == PowerOff {
			a.log.Info("fenced: the device says that the node is off")
			return nil
		}
		if err == nil {
			err = errors.New("the device says that the node is on")
		}
		err = fmt.Errorf("%w: %s accepted the request to power off, then: %w", ErrFenceNotConfirmed, a.device.Agent, err)
		if stopped := sleep(ctx, fenceRetryInterval); stopped != nil {
			return fmt.Errorf("%w (%w)", err, stopped)
		}
	}
}

// status queries the power state once. It returns PowerUnknown if and only if it returns an error.
func (a *fenceAgent) status(ctx context.Context) (PowerState, error) {
	r, lastOutput, err := a.invoke(ctx, "status")
	if err != nil {
		return PowerUnknown, fmt.Errorf("ask for the status: %w", err)
	}
	power := r.power()
	if power == PowerUnknown {
		return PowerUnknown, fmt.Errorf("ask for the status: no clear answer (exit code %d: %s)", r.code, lastOutput)
	}
	return power, nil
}

// QueryPowerState queries the node's power state without changing it, to test the configuration
// before it is needed. If a node that is known to be up is reported as off, the device belongs to
// another machine. If the error is nil, the state is not PowerUnknown. Errors wrap ErrFenceAgent.
// The query takes at most Timeout.
func (d FenceDevice) QueryPowerState(ctx context.Context, log *slog.Logger) (PowerState, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, d.timeout(), errors.New("the fencing timeout has expired"))
	defer cancel()
	a, err := d.prepare(ctx, log)
	if err != nil {
		return PowerUnknown, err
	}
	power, err := a.status(ctx)
	if err != nil {
		return PowerUnknown, fmt.Errorf("%w: %s: %w", ErrFenceAgent, d.Agent, err)
	}
	return power, nil
}

// sleep waits for d. If ctx is done first, it returns the cause.
func sleep(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
