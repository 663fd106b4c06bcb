package node

import (
	"context"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
)

// logsEvery is how often the guests' logs are looked at: a guest decides how much it
// writes to its console, and is not to fill this host's disk with it.
const logsEvery = 5 * time.Second

// keepLogsShort bounds them until ctx ends.
func (n *Node) keepLogsShort(ctx context.Context) {
	failed := map[string]bool{} // said already
	task.Every(ctx, logsEvery, func() {
		for _, g := range n.guests.List() {
			for _, path := range []string{g.Layout.SerialLog(), g.Layout.QEMULog()} {
				err := vm.KeepShort(path, vm.Bound)
				if err != nil && !failed[path] {
					g.Log.Warn("cannot limit the size of a log of the guest", "error", err)
				}
				failed[path] = err != nil
			}
		}
	})
}
