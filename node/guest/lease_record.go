package guest

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/node/task"
)

// reconcileLeaseRecord gives the lease protocol the stored protection level and desired state of a
// running guest. A command changes the lease record first. If its agent died before it stored the
// guest's record, the guest would be shown as protected although the peer would not take it over.
func (g *Guest) reconcileLeaseRecord(ctx context.Context) {
	for {
		if !g.leaseRecordDiffers(ctx) {
			return
		}
		if g.OpLock.TryLock() { // must not block: the lock's holder may be waiting for the guest's exit, and thus for this goroutine
			break
		}
		task.Sleep(ctx, time.Second/5)
	}
	defer g.OpLock.Unlock()
	record := g.State().Record()
	err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.Level(record.Spec.Protection.Level)}
	})
	if record.Run {
		err = errors.Join(err, g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: true} }))
	}
	if err != nil && ctx.Err() == nil {
		g.Log.Warn("cannot correct the guest's lease record after an interrupted command", "error", err)
	}
}

func (g *Guest) leaseRecordDiffers(ctx context.Context) bool {
	var leases []ha.GuestStatus
	if ctx.Err() != nil || g.host.Core.Inspect(ctx, func(c *ha.Core) { leases = c.StatusOf(ha.GuestID(g.ID)).Guests }) != nil || len(leases) == 0 {
		return false
	}
	lease, record := leases[0], g.State().Record()
	return lease.Level != ha.Level(record.Spec.Protection.Level) || record.Run && !lease.Run
}
