package node

import (
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/vm"
)

const (
	// alarmPoolUnavailable is active while the storage of a pool is not mounted, has failed or hangs.
	alarmPoolUnavailable = "pool-unavailable"
	poolCheckInterval    = 5 * time.Second
)

// watchPools checks the storage pools until ctx is done.
func (n *Node) watchPools(ctx context.Context) {
	defer task.Start(ctx, n.deleteDeferredDisks)()
	for last := ""; ctx.Err() == nil; task.Sleep(ctx, poolCheckInterval) {
		var problems []string
		for _, s := range n.pools.Refresh(ctx) {
			if s.Problem != "" && s.Name != vm.LocalPool { // the lease core reports a failed state directory
				problems = append(problems, fmt.Sprintf("pool %s is unavailable: %s", s.Name, s.Problem))
			}
		}
		text := strings.Join(problems, "; ")
		if ctx.Err() == nil {
			n.alarms.RaiseOrClear(alarmPoolUnavailable, "", text != "", text)
		}
		if state := "checked " + text; state != last {
			last = state
			n.exchange.TriggerSync()
		}
	}
}

// deleteDeferredDisks deletes the disks that wait for their pool, until ctx is done.
func (n *Node) deleteDeferredDisks(ctx context.Context) {
	task.Every(ctx, poolCheckInterval, func() {
		deleted, err := n.pools.DeleteDeferred(ctx, func() []string { return n.guests.UsedDiskPaths("") })
		for _, path := range deleted {
			n.journal.Record(events.Info, "file-deleted", "", path+" is deleted, now that its pool is back")
		}
		if err != nil {
			n.journal.RecordThrottled(events.Warning, "files-left", "", "cannot delete a disk whose pool is back; will retry: "+events.JoinLines(err.Error()))
		}
	})
}

// storageFence returns the function that powers the peer off before this node opens a disk in a shared
// directory, or nil if there is no fence device.
func (n *Node) storageFence() func(context.Context) error {
	if n.config.Fence == nil {
		return nil
	}
	device := *n.config.Fence
	device.Delay = 0               // the delay settles a fence race, but here the lease protocol has chosen the owner
	turn := make(chan struct{}, 1) // a BMC or PDU serves few sessions
	var offAt time.Time
	return func(ctx context.Context) error {
		requested := time.Now()
		select {
		case turn <- struct{}{}:
			defer func() { <-turn }()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if offAt.After(requested) {
			return nil
		}
		err := device.PowerOff(ctx, n.log)
		if err == nil {
			offAt = time.Now()
		}
		return err
	}
}
