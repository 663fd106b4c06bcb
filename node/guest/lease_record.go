package guest

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/vm/wait"
)

// leaseRecordRetryInterval is how long to wait after a failed attempt to correct a guest's lease
// record, for example after a database error.
const leaseRecordRetryInterval = 2 * time.Second

// MarkLeaseRecordStale requests a repair of the guest's lease record, which holds the lease
// protocol's own copy of the protection level and desired state. Call it when a failed command may
// have changed only that copy. The repair happens once the guest runs and the database is writable.
func (g *Guest) MarkLeaseRecordStale() {
	select {
	case g.leaseRecordStale <- struct{}{}:
	default:
	}
}

// maintainLeaseRecord corrects the lease record now and after each MarkLeaseRecordStale, until ctx
// is done.
func (g *Guest) maintainLeaseRecord(ctx context.Context) {
	for warned := false; ctx.Err() == nil; {
		if err := g.reconcileLeaseRecord(ctx); err != nil && ctx.Err() == nil {
			if !warned {
				g.Log.Warn("cannot correct the guest's lease record after an interrupted command; retrying", "error", err)
			}
			warned = true
			wait.Sleep(ctx, leaseRecordRetryInterval)
			continue
		}
		warned = false
		select {
		case <-g.leaseRecordStale:
		case <-ctx.Done():
		}
	}
}

// reconcileLeaseRecord copies a running guest's protection level and desired state from the guest
// record, which users see, to the lease record, which decides failovers. A command writes the lease
// record first and the guest record second, so they differ if the agent died in between. The guest
// could then be shown as protected although the peer would not take it over.
func (g *Guest) reconcileLeaseRecord(ctx context.Context) error {
	for {
		if !g.leaseRecordDiffers(ctx) {
			return nil
		}
		if g.TryBeginOperation() { // never block: the lock's holder may be waiting for the guest's exit, which waits for this goroutine
			break
		}
		wait.Sleep(ctx, time.Second/5)
	}
	defer g.EndOperation()
	record := g.State().Record()
	err := g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.ProtectionLevel(record.Spec.Protection.Level)}
	})
	if record.Run {
		err = errors.Join(err, g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: true} }))
	}
	return err
}

func (g *Guest) leaseRecordDiffers(ctx context.Context) bool {
	status, err := g.host.Core.GuestStatus(ctx, g.ID)
	if ctx.Err() != nil || err != nil || len(status.Guests) == 0 {
		return false
	}
	lease, record := status.Guests[0], g.State().Record()
	return lease.Level != ha.ProtectionLevel(record.Spec.Protection.Level) || record.Run && !lease.Run
}
