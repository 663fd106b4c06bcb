package node

import (
	"context"
	"fmt"
	"strings"
	"time"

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
