package replication

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/state"
	"vmctl/vm/wait"
)

// gateReportInterval is how often the state of the gate is reported again, because a reloaded lease core forgets it.
const gateReportInterval = time.Second

// ReportGate tells the lease core whether the guest may fail over fast, until ctx is done.
func (o *OutputBuffer) ReportGate(ctx context.Context, epoch uint64) {
	guest := o.guest
	ticker := time.NewTicker(gateReportInterval)
	defer ticker.Stop()
	for repeat := false; ctx.Err() == nil; {
		_, changed := guest.Watch()
		o.mu.Lock() // safe is cleared under the lock before the gate opens
		guest.ReportOutputGate(o.host.Runner.Core, epoch, o.safe, repeat)
		o.mu.Unlock()
		select {
		case <-changed:
			repeat = false
		case <-ticker.C:
			repeat = true
		case <-ctx.Done():
		}
	}
}

// needsGate reports whether the guest's packets must pass through the gate.
func needsGate(now *state.State) bool { return now.MustBufferOutput() || now.MayFailOverFast() }

// ConfirmOwnership waits until it is certain that the guest's present state is not that of a mute copy which a
// fast failover has replaced. A later checkpoint that the partner has committed proves that.
func (o *OutputBuffer) ConfirmOwnership(ctx context.Context, m *state.Machine) error {
	progress := func() (assigned, committed uint64) {
		o.mu.Lock()
		defer o.mu.Unlock()
		return o.assigned, o.committed
	}
	for before, _ := progress(); ; wait.Sleep(ctx, gatePollInterval) {
		now := o.guest.State()
		_, hasExited := m.Exited()
		switch _, committed := progress(); {
		case committed > before || !now.MayFailOverFast():
			return nil
		case hasExited:
			return errExitedDuringCapture
		case !now.HasLease():
			return fmt.Errorf("%s may have taken the guest over: neither it nor the witness confirms this node as the owner", now.DescribePartner())
		case ctx.Err() != nil:
			return fmt.Errorf("confirm that this node still owns the guest: %w", context.Cause(ctx))
		}
	}
}

// OnPeerKernelSilent gives up the replica of a guest with protection ft, whose replies and disk writes would
// otherwise wait for the timeouts of the link. With `degraded: hold` that would gain nothing.
func (s *replicaLink) OnPeerKernelSilent() {
	now := s.guest.State()
	if !now.IsOwner() || !now.MustBufferAllOutput() || s.output.BlocksWhenUnprotected() || now.Protector() == nil {
		return
	}
	if end := s.endLink.Load(); end != nil {
		(*end)(fmt.Errorf("the host of %s does not answer on any path", now.DescribePartner()))
	}
	now.Protector().GiveUpPeer()
}

// PrepareFastClaim reports whether the replica is ready for a fast failover. If it is not durable yet, the guest's
// goroutine makes it so; see syncBeforeClaim.
func (s *Secondary) PrepareFastClaim() (isReady bool) {
	now := s.guest.State()
	if now.IsOwner() || !now.IsGatedOnOwner() || now.Replica() == nil || now.Replica().AreDisksSynced() {
		return true
	}
	select {
	case s.kernelSilent <- struct{}{}:
	default:
	}
	return false
}
