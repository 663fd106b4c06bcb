package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// exitHandler stops a guest that has panicked or hangs, and decides what follows every exit of its QEMU.
type exitHandler struct {
	guest   *state.Guest
	lease   leaseClient
	power   desiredState
	peers   handoverPeers
	planner StartPlannerEventSink
	agent   crashRollback
	journal *events.Journal
	alarms  *events.Alarms
}

// desiredState is what an exitHandler needs of *Power.
type desiredState interface {
	SetShouldRun(ctx context.Context, shouldRun bool) error
}

// crashRollback is what an exitHandler needs of the Agent.
type crashRollback interface {
	RestoreLatestSnapshot(uuid string, before time.Time)
	AdmitResumeOnPartner(ctx context.Context, uuid string) error
}

// handleExit decides what happens after QEMU has exited. Every exit is reported to the planner. attempt is nil for an adopted guest.
func (eh *exitHandler) handleExit(ctx context.Context, m *state.Machine, attempt *scheduler.AttemptGuestStart, exit vm.Exit, uptime time.Duration) {
	g := eh.guest
	var plannerEvent scheduler.Event = scheduler.GuestExited{ID: ha.GuestID(g.ID)}
	defer func() { eh.planner.Submit(plannerEvent) }()
	st := g.State()
	name, record := st.Record().Spec.Name, eh.journal.Record
	hasShutDown := exit.Reason == vm.ExitStopped || exit.Reason == vm.ExitShutdown
	switch {
	case !st.IsOwner():
		severity := events.Warning
		if st.LocalState().SwitchedOver != nil { // this node switched the guest over on purpose
			severity = events.Info
		}
		record(severity, "guest-yielded", name, fmt.Sprintf("%s was stopped on this node, because %s owns it now", name, st.Owner()))
		return
	case st.InPlannedStop(), m.HasUnreadableDisk:
		return
	case !st.Record().Run:
		record(events.Info, "guest-stopped", name, fmt.Sprintf("%s stopped: %s", name, exit))
		return
	case hasShutDown && st.Record().AfterShutdown == records.StaysStopped:
		eh.finishAbandonedStop(ctx)
		return
	case hasShutDown && st.Record().AfterShutdown == records.StartsAgain:
		record(events.Warning, "guest-restart", name, name+" has shut down for a command that was cancelled, and starts again")
		return
	}
	if exit.Reason == vm.ExitLeaseExpired {
		reason := fmt.Sprintf("%s was stopped on this node because its lease ended (isolation: stop); it boots when it has a lease again", name)
		record(events.Warning, "guest-isolated", name, reason)
		g.MarkFailed(reason)
		return
	}
	policy := st.Record().Spec.Restart
	isFailedStart := attempt != nil && isFailure(exit) && attempt.IsFailedStart(uptime, scheduler.DefaultRecoveryTiming())
	// A guest that has just arrived with its memory may have a checkpoint to return to. Any other failed start boots it.
	mayRollBack := !isFailedStart || attempt.Method == scheduler.Resume && policy.OnCrash == specs.OnCrashResumeCheckpoint
	restart, delay, reason := vm.DecideRestart(policy, st.RestartTimes(), time.Now(), exit.Reason)
	if restart && exit.Reason.IsCrash() && mayRollBack {
		from, err := eh.rollBack(ctx, m.LastAlive)
		if from != "" && err == nil {
			record(events.Warning, "guest-restart", name, fmt.Sprintf("%s stopped (%s) and resumes from its last %s", name, exit, from))
			return
		}
		if err != nil {
			reason += fmt.Sprintf("; it boots instead of resuming from its last %s: %s", from, events.JoinLines(err.Error()))
		}
	}
	if isFailedStart {
		reason := fmt.Sprintf("it stopped %.1f s after its start: %s", uptime.Seconds(), exit)
		record(events.Alarm, "guest-failed", name, name+": "+reason)
		plannerEvent = scheduler.StartFailed{ID: attempt.ID, Method: attempt.Method, Reason: reason}
		return
	}
	if restart {
		text := fmt.Sprintf("%s stopped (%s) and starts again in %s: %s", name, exit, delay.Round(time.Millisecond), reason)
		record(events.Warning, "guest-restart", name, text)
		g.ScheduleRestart(delay)
		eh.reportCrashLoop(exit)
		return
	}
	severity := events.Alarm
	if exit.Reason == vm.ExitShutdown {
		severity = events.Info
	}
	record(severity, "guest-ended", name, fmt.Sprintf("%s stopped (%s) and stays stopped: %s", name, exit, reason))
	g.MarkFailed(reason)
	eh.storeStop(ctx)
}

func (eh *exitHandler) storeStop(ctx context.Context) {
	err := eh.power.SetShouldRun(context.WithoutCancel(ctx), false)
	if err != nil {
		eh.guest.Log.Error("cannot store that the guest has stopped", "error", err)
	}
}

// isFailure reports whether the exit was unintended.
func isFailure(exit vm.Exit) bool {
	switch exit.Reason {
	case vm.ExitShutdown, vm.ExitStopped, vm.ExitLeaseRevoked:
		return false
	}
	return true
}

// handleLostMemory reports whether the guest was killed because post-copy failed, and if so
// arranges for it to boot. The restart policy does not apply, because the guest itself has not
// failed.
func (eh *exitHandler) handleLostMemory(m *state.Machine) bool {
	g := eh.guest
	st := g.State()
	if m.PostCopyErr == nil || !st.IsOwner() || !st.ShouldRun() {
		return false
	}
	text := fmt.Sprintf("%s boots from its disks, because its memory was lost in its migration: %v", g.Name(), m.PostCopyErr)
	eh.journal.Record(events.Alarm, "memory-lost", g.Name(), text)
	eh.planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
	return true
}
