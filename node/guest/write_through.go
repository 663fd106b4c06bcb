package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/vm/wait"
)

// alarmWriteThrough is raised while a guest runs with a SATA disk whose writes are not durable on this host.
const alarmWriteThrough = "write-through-failed"

const writeThroughRetryInterval = 5 * time.Second

// writeThroughMachine is what keepWriteThrough needs of *state.Machine.
type writeThroughMachine interface {
	ReopenSATAImages(ctx context.Context)
	RetryWriteThrough(ctx context.Context) error
	IsCausedByQEMUExit(ctx context.Context, err error) bool
}

// keepWriteThrough maintains alarmWriteThrough and tries to end its cause, until ctx is done.
func (hw *Hardware) keepWriteThrough(ctx context.Context, m writeThroughMachine) {
	g := hw.guest
	if !g.Spec().DropsFUA() { // SATA has no hotplug
		return
	}

	m.ReopenSATAImages(ctx)
	awaitAdoptedMirrors(ctx, g) // the rest may drain the disks

	for ctx.Err() == nil {
		err := m.RetryWriteThrough(ctx)
		if ctx.Err() != nil || m.IsCausedByQEMUExit(ctx, err) {
			break
		}

		text := fmt.Sprintf("a power cut of this host can lose what %s commits to its SATA disks: %s; allow the agent to use ptrace, or use virtio disks",
			g.Name(), events.JoinLines(fmt.Sprint(err)))
		hw.alarms.RaiseOrClear(alarmWriteThrough, g.Name(), err != nil, text)
		wait.Sleep(ctx, writeThroughRetryInterval)
	}

	if !hw.lifetime.IsAgentStopping() {
		hw.alarms.RaiseOrClear(alarmWriteThrough, g.Name(), false, "")
	}
}
