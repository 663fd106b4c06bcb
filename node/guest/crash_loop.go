package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm"
	"vmctl/vm/wait"
)

const (
	// alarmCrashLoop is raised when a guest needs more than restartsBeforeAlarm restarts within its window. It stands until
	// the guest has run for crashLoopWindow, is stopped, or leaves this node.
	alarmCrashLoop      = "guest-crash-loop"
	restartsBeforeAlarm = 3
)

// reportCrashLoop raises the alarm if the restart that has just been scheduled is one too many.
func (eh *exitHandler) reportCrashLoop(exit vm.Exit) {
	g := eh.guest
	policy := g.Spec().Restart
	restarts := vm.RecentRestarts(policy, g.State().RestartTimes(), time.Now())
	if restarts <= restartsBeforeAlarm {
		return
	}

	text := fmt.Sprintf("%s has stopped %d times within %v (%s), and is restarted at growing intervals. See `vmctl vm logs %[1]s`",
		g.Name(), restarts, policy.Window(), exit.Reason)
	g.MarkFailed(text)
	eh.alarms.RaiseOrClear(alarmCrashLoop, g.Name(), true, text)
}

// endCrashLoopOnceStable clears the alarm unless ctx, which lasts as long as QEMU, ends first.
func (eh *exitHandler) endCrashLoopOnceStable(ctx context.Context) {
	if wait.Sleep(ctx, crashLoopWindow) {
		eh.alarms.RaiseOrClear(alarmCrashLoop, eh.guest.Name(), false, "")
	}
}
