package node

import (
	"context"
	"time"

	"vmctl/node/task"
	"vmctl/vm/logfile"
)

// logTrimInterval is how often the size of guest logs is checked. A guest controls how much it
// writes to its console and must not be able to fill the host's disk.
const logTrimInterval = 5 * time.Second

// trimGuestLogs limits the size of the serial and QEMU logs until ctx is done.
func (n *Node) trimGuestLogs(ctx context.Context) {
	failed := map[string]bool{} // paths whose failure is already logged
	task.Every(ctx, logTrimInterval, func() {
		for _, g := range n.guests.List() {
			for _, path := range []string{g.Layout.SerialLogPath(), g.Layout.QEMULogPath()} {
				err := logfile.Rotate(path, logfile.MaxSize)
				if err != nil && !failed[path] {
					g.Log.Warn("cannot limit the size of a guest log", "error", err)
				}
				failed[path] = err != nil
			}
		}
	})
}
