package state

import (
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/records"
)

// LifecycleStage is the stage of a guest's life on this node. The package comment lists the
// transitions.
type LifecycleStage string

// Values of LifecycleStage.
const (
	CheckingForLeftoverQEMU LifecycleStage = "probing"           // the agent has yet to check for a QEMU left by a previous agent
	NotOwnedHere            LifecycleStage = "remote"            // this node is not known to own the guest
	Stopped                 LifecycleStage = "stopped"           // the guest should not run
	StartPending            LifecycleStage = "start pending"     // the guest waits for a lease, for a delay to end, or for its turn to start
	Starting                LifecycleStage = "starting"          // a start attempt is in progress
	Running                 LifecycleStage = "running"           // QEMU runs, although the guest may be paused
	Stopping                LifecycleStage = "stopping"          // QEMU still runs, but is meant to exit
	Exiting                 LifecycleStage = "exiting"           // QEMU has exited, and the exit is being handled
	Failed                  LifecycleStage = "failed"            // the guest should run, but could not; a retry may follow
	MigratingOffline        LifecycleStage = "migrating offline" // the stopped guest's disks are copied to the partner
	Removed                 LifecycleStage = "removed"           // the guest was deleted; its QEMU and files may not be gone yet
)

// Lifecycle derives the guest's stage from its state. Several cases can apply at once, as when a
// running guest is removed, and the first one wins.
func (s State) Lifecycle() LifecycleStage {
	switch {
	case s.removed:
		return Removed
	case s.IsRunning() && (s.plannedStop || !s.ShouldRun() || !s.IsOwner()):
		return Stopping
	case s.IsRunning():
		return Running
	case s.handlingExit:
		return Exiting
	case s.starting:
		return Starting
	case !s.probed:
		return CheckingForLeftoverQEMU
	case !s.IsOwner():
		return NotOwnedHere
	case s.migratingOffline:
		return MigratingOffline
	case !s.ShouldRun():
		return Stopped
	case s.failure != "" || s.local.GaveUp != "":
		return Failed
	}
	return StartPending
}

// FinishLeftoverQEMUCheck records that the check for a previous agent's QEMU process is done.
func (g *Guest) FinishLeftoverQEMUCheck() { g.update(func(s *State) { s.probed = true }) }

// PermitStart stores the start planner's permission to start the guest now. It ignores a permission
// from another ownership epoch, or for a guest that this node does not own.
func (g *Guest) PermitStart(plan scheduler.AttemptGuestStart) {
	g.update(func(s *State) {
		if s.epoch == plan.Epoch && s.IsOwner() {
			s.plan = &plan
		}
	})
}

// BeginStart enters the stage Starting and reports whether it did. plan is the permission stored by
// PermitStart, which can be used only once. BeginStart refuses if that permission was withdrawn,
// the guest is meant to be stopped, or an offline migration is in progress. Once the start has
// begun, a stop request waits for it to finish.
func (g *Guest) BeginStart(plan *scheduler.AttemptGuestStart) (begun bool) {
	g.update(func(s *State) {
		if begun = s.plan == plan && s.ShouldRun() && !s.migratingOffline; begun {
			s.plan, s.starting = nil, true
		}
	})
	return begun
}

// AbortStart ends a start attempt that produced no QEMU process.
func (g *Guest) AbortStart() { g.update(func(s *State) { s.starting = false }) }

// FinishStart records that the guest now runs in the QEMU process m, which this agent started or
// adopted from a previous agent.
func (g *Guest) FinishStart(m *Machine) {
	g.update(func(s *State) { s.machine, s.plan, s.failure, s.starting = m, nil, "", false })
}

// FinishFailover records that the failover to this node is no longer pending.
func (g *Guest) FinishFailover() { g.update(func(s *State) { s.failover = nil }) }

// EndQEMUSupervision records that the agent no longer supervises QEMU. If QEMU has exited, the caller
// must handle the exit and then call FinishQEMUExitHandling.
func (g *Guest) EndQEMUSupervision(qemuExited bool) {
	g.update(func(s *State) { s.machine, s.phase, s.handlingExit = nil, Unreplicated, qemuExited })
}

// FinishQEMUExitHandling records that QEMU's exit has been handled.
func (g *Guest) FinishQEMUExitHandling() { g.update(func(s *State) { s.handlingExit = false }) }

// MarkFailed records why the guest is not running.
func (g *Guest) MarkFailed(reason string) { g.update(func(s *State) { s.failure = reason }) }

// FailAndDelayStart records why the guest is not running, and delays the next start.
func (g *Guest) FailAndDelayStart(reason string, delay time.Duration) {
	g.update(func(s *State) { s.failure, s.noStartBefore = reason, time.Now().Add(delay) })
}

// ResetFailures clears the failure reason, the count of automatic restarts and the start delay. It
// is called when a user starts the guest.
func (g *Guest) ResetFailures() {
	g.update(func(s *State) { s.noStartBefore, s.restarts, s.failure = time.Time{}, nil, "" })
}

// ScheduleRestart counts an automatic restart, and keeps the guest from starting until delay has
// passed.
func (g *Guest) ScheduleRestart(delay time.Duration) {
	g.update(func(s *State) {
		s.restarts = append(s.restarts, time.Now())
		s.noStartBefore = time.Now().Add(delay)
	})
}

// CountRestart counts an automatic restart and leaves the start delay as it is.
func (g *Guest) CountRestart(at time.Time) {
	g.update(func(s *State) { s.restarts = append(s.restarts, at) })
}

// DelayStartUntil prevents a start before the given time.
func (g *Guest) DelayStartUntil(at time.Time) { g.update(func(s *State) { s.noStartBefore = at }) }

// ClearStartDelay ends the start delay.
func (g *Guest) ClearStartDelay() { g.DelayStartUntil(time.Time{}) }

// BeginPlannedStop announces that the guest is about to be stopped for a switchover or a snapshot
// restore, so that its restart policy is not applied. It also blocks starts until delay has passed.
func (g *Guest) BeginPlannedStop(delay time.Duration) {
	g.update(func(s *State) { s.plannedStop, s.noStartBefore = true, time.Now().Add(delay) })
}

// EndPlannedStop undoes BeginPlannedStop, so that the guest's restart policy applies again. If
// allowStart is true, it also ends the start delay.
func (g *Guest) EndPlannedStop(allowStart bool) {
	g.update(func(s *State) {
		s.plannedStop = false
		if allowStart {
			s.noStartBefore = time.Time{}
		}
	})
}

// BeginStopForNodeShutdown suspends the restart policy because this node shuts down.
func (g *Guest) BeginStopForNodeShutdown() { g.update(func(s *State) { s.plannedStop = true }) }

// BeginOfflineMigration keeps the guest from being started until EndOfflineMigration is called. It
// does so, and returns true, only if the guest is stopped and is meant to stay stopped.
func (g *Guest) BeginOfflineMigration() (begun bool) {
	g.update(func(s *State) {
		begun = !s.IsRunning() && !s.MayBeStarting() && !s.ShouldRun() && !s.removed
		s.migratingOffline = begun
	})
	return begun
}

// EndOfflineMigration allows starts again.
func (g *Guest) EndOfflineMigration() { g.update(func(s *State) { s.migratingOffline = false }) }

// MarkRemoved starts the local cleanup of a guest that its owner has removed.
func (g *Guest) MarkRemoved() { g.update(func(s *State) { s.removed = true }) }

// MarkLeftCluster drops a guest of a cluster that this node has left. The guest's files are not
// deleted.
func (g *Guest) MarkLeftCluster() { g.update(func(s *State) { s.removed, s.leftCluster = true, true }) }

// SetAlarmText stores the text of the active alarm about the guest, or "" if there is none.
func (g *Guest) SetAlarmText(text string) { g.update(func(s *State) { s.alarm = text }) }

// PrepareFirstRecord changes the record of a new guest in memory, before it is first stored. It wakes no waiters.
func (g *Guest) PrepareFirstRecord(change func(*records.Guest)) {
	g.updateQuietly(func(s *State) { change(&s.record) })
}

// SetInstantRestoreProgress stores the progress of an instant restore. It wakes no waiters.
func (g *Guest) SetInstantRestoreProgress(fraction float64) {
	g.updateQuietly(func(s *State) { s.streamedFraction = fraction })
}

// IsSteady reports whether the state shows no migration, failover, restore, start or planned stop. Background work waits for that.
func (s State) IsSteady() bool {
	isMigrating := s.Record().Migration != nil || s.LocalState().PostCopy != nil || s.MigratingOffline()
	isPending := s.PendingFailover() != nil || s.PendingRestore() != nil
	return !isMigrating && !isPending && !s.InPlannedStop() && !s.Starting()
}
