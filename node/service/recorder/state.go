package recorder

import (
	"time"

	"vmctl/node/availability"
	"vmctl/node/operation"
	"vmctl/node/replication"
	"vmctl/node/service/backup"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// maxPlannedWait is how long a guest may wait for its turn to start. After that it is down, whatever has stopped it.
const maxPlannedWait = 5 * time.Minute

// isReported excludes the guests that nobody relies on.
func isReported(spec specs.Spec) bool {
	return !spec.Template && !backup.IsTemporaryGuest(spec)
}

// stateOf asks neither QEMU nor another node.
func (o *observer) stateOf(seen *observed, current *state.State, now int64) availability.State {
	waitingSince := seen.waitingSince
	seen.waitingSince = 0
	seen.hadCrashed = seen.hadCrashed && !current.ShouldRun()

	switch {
	case current.Removed() || !isReported(current.Record().Spec):
		return availability.Removed
	case !current.IsOwner() && (current.Owner() != "" || !current.IsRunning()):
		return availability.Left
	case current.IsRunning():
		return o.stateOfRunning(seen, current)
	case !current.CheckedForLeftoverQEMU():
		return availability.Unknown
	case !current.ShouldRun():
		return stateOfStopped(seen, current)
	case current.FailureReason() != "" || current.LocalState().GaveUp != "" || hasFailed(seen.machine, current):
		return availability.Down
	case current.InPlannedStop() || current.PendingRestore() != nil || o.service.Self.IsDown() || seen.guest.Activity().HasKind(operation.Reboot):
		return availability.Planned
	}

	if waitingSince == 0 {
		waitingSince = now
	}
	seen.waitingSince = waitingSince
	switch {
	case now-waitingSince > int64(maxPlannedWait.Seconds()):
		return availability.Down
	case seen.arrival != nil && seen.arrival.isPlanned():
		return availability.Arriving
	case seen.arrival == nil && seen.machine != nil: // it has ended in order
		return availability.Planned
	}
	return availability.Starting
}

func (o *observer) stateOfRunning(seen *observed, current *state.State) availability.State {
	m, record := current.Machine(), current.Record()
	isPausedByUser := record.Paused != nil && *record.Paused
	runState := m.ReportedRunState()

	switch {
	case seen.machine != nil && seen.machine != m && seen.last.State.IsUp(): // it has started anew between two looks
		return plannedUnless(hasFailed(seen.machine, current) || len(current.RestartTimes()) > seen.restarts)
	case isPausedByUser, runState == vm.StateShutdown:
		return availability.Planned
	case runState == vm.StateStopped:
		return plannedUnless(hasFailed(m, current))
	case current.LeaseDeadline() == 0: // the lease core has yet to answer for an adopted guest
		return availability.Unknown
	case !current.HasLease():
		return plannedUnless(!seen.guest.Activity().HasKind(operation.Drill))
	case runState == "":
		return availability.Unknown
	case current.DiskHealth().SharedLost != "":
		return availability.Down
	case runState == vm.StatePaused:
		activity := seen.guest.Activity()
		return plannedUnless(!activity.IsInStep && len(activity.Holders) == 0)
	case runState != vm.StateRunning:
		return availability.Down
	}
	return o.protectionOf(seen, current)
}

// protectionOf checks the replica itself, because the verdict is renewed less often.
func (o *observer) protectionOf(seen *observed, current *state.State) availability.State {
	protection := current.Record().OwnProtection()
	if protection.Level == specs.ProtectNone {
		return availability.Unprotected
	}

	uuid, peers := seen.guest.ID, o.service.Peers
	isSynced := replication.ReplicaStatus(*current, peers.IsReachable(peers.PartnerOf(uuid))).State == state.Synced
	switch {
	case isSynced && o.service.isProtected(uuid):
		return availability.Protected
	case !isSynced && protection.Level == specs.ProtectFT && protection.Degraded == specs.DegradedBlockOutput:
		return availability.Down // no client hears from it
	}
	return availability.Unprotected
}

func stateOfStopped(seen *observed, current *state.State) availability.State {
	hasGivenUp := current.FailureReason() != "" || current.HandlingExit()
	wasFailing := seen.last.State == availability.Down && len(current.RestartTimes()) > 0
	if seen.hadCrashed || seen.last.State == availability.Crashed || (hasGivenUp && (wasFailing || hasFailed(seen.machine, current))) {
		return availability.Crashed
	}
	return availability.Stopped
}

// hasFailed reports whether a QEMU, which may be nil, has ended against everybody's will.
func hasFailed(m *state.Machine, current *state.State) bool {
	if m == nil || current.InPlannedStop() {
		return false
	}
	exit, hasExited := m.Exited()
	return hasExited && exit.Reason != vm.ExitShutdown && exit.Reason != vm.ExitStopped
}

func plannedUnless(isFailure bool) availability.State {
	if isFailure {
		return availability.Down
	}
	return availability.Planned
}
