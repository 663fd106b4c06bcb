package health

import (
	"vmctl/node/api"
	"vmctl/vm/specs"
)

// The values of api.VM.State that need telling apart.
const (
	stateRunning = "running"
	statePaused  = "paused"
	stateStopped = "stopped"
)

// Surroundings are the facts beyond a guest's own description that its actions depend on.
type Surroundings struct {
	HasDestination bool // a host other than its owner accepts guests
	CanTakeOver    bool // it is stopped, its owner is lost, and a command would move it to its replica
	IsAtOtherSite  bool // it has gone to another site, and has left a stopped copy here
	// AttachedDisk is the name of a disk of a snapshot or backup that it has, if any.
	AttachedDisk string
}

// Guest returns v with its health, the state of its protection and its actions.
func Guest(v api.VM, around Surroundings) api.VM {
	v.Health = guestHealth(v)
	v.Protection = Protection(v)
	v.Refusals = refusals(v, around)
	v.Cautions = cautions(v, around)
	v.Actions = actions(v, around)
	return v
}

func isFromOwner(v api.VM) bool { return v.Owner == v.Node }

func hasLevel(v api.VM) bool { return v.Protection.Level != specs.ProtectNone }

func guestHealth(v api.VM) string {
	switch {
	case v.State == stateRunning:
		return api.GuestRunning
	case v.State == statePaused, v.InDrill:
		return api.GuestPaused
	case !v.Run:
		return api.GuestStopped
	case v.Recovery != nil && v.Recovery.State == "starting":
		return api.GuestStarting
	case v.State == api.StateUnknown:
		return api.GuestMayBeDown
	}
	return api.GuestDown
}

// Protection returns the protection of v with the fields that follow from its replica.
func Protection(v api.VM) api.Protection {
	p := v.Protection
	p.State, p.Reason = protectionState(v)

	holdsOutput := p.Level == specs.ProtectFT && p.Degraded == specs.DegradedBlockOutput
	p.OutputBlocked = holdsOutput && v.State == stateRunning && v.Replica != nil && v.Replica.State != "synced"
	return p
}

func protectionState(v api.VM) (state, reason string) {
	switch {
	case !hasLevel(v):
		return api.ProtectionNone, ""
	case !isFromOwner(v):
		return api.ProtectionUnknown, ""
	case v.Replica == nil:
		return stoppedProtection(v.Redundancy)
	}
	return runningProtection(v)
}

// stoppedProtection goes by the lease record, because nothing replicates a stopped guest.
func stoppedProtection(r *api.Redundancy) (state, reason string) {
	switch {
	case r == nil:
		return api.ProtectionUnknown, ""
	case r.Partner == "":
		return api.ProtectionNoReplica, ""
	case !r.ReplicaCurrent:
		return api.ProtectionOutdated, ""
	case !r.PartnerReachable:
		return api.ProtectionDisconnected, ""
	case r.Lacks != "":
		return api.ProtectionBlocked, r.Lacks
	}
	return api.ProtectionCurrent, ""
}

func runningProtection(v api.VM) (state, reason string) {
	replica := v.Replica
	switch {
	case replica.State == "resync":
		return api.ProtectionResync, replica.Reason
	case replica.State == "connecting":
		return api.ProtectionDisconnected, replica.Reason
	case replica.State == "outdated":
		return api.ProtectionOutdated, replica.Reason
	case replica.State != "synced":
		return api.ProtectionNoReplica, replica.Reason
	case replica.Lacks != "":
		return api.ProtectionBlocked, replica.Lacks
	case v.Covered() != specs.ProtectRestart:
		return api.ProtectionResumes, ""
	case v.Protection.Resumes() && v.Protection.Configured == "":
		return api.ProtectionBootsOnly, replica.Trial.Why()
	}
	return api.ProtectionBoots, ""
}

// refusals returns, by action, what a user must change before the action is possible.
func refusals(v api.VM, around Surroundings) map[string]string {
	reasons := map[string]string{}

	switch {
	case v.Template:
		reasons[string(api.Start)] = "it is a template; clone it"
	case around.IsAtOtherSite:
		reasons[string(api.Start)] = "it has gone to another site, and would run twice; move it back"
	}

	if !around.HasDestination {
		reasons[api.ActionMigrate] = "no other host accepts guests"
	}

	switch {
	case !isFromOwner(v) && !around.CanTakeOver:
		reasons[api.ActionRestore] = "its host does not answer"
		reasons[api.ActionCapture] = "its host does not answer"
	case v.Locked:
		reasons[api.ActionRestore] = "it is locked; an admin must unlock it first"
	}

	switch {
	case v.Locked && !around.IsAtOtherSite:
		reasons[api.ActionRemove] = "it is locked; unlock it first"
	case !isFromOwner(v):
		reasons[api.ActionRemove] = "its host does not answer"
	case v.State != stateStopped:
		reasons[api.ActionRemove] = "it is not stopped; shut it down first"
	}

	if len(reasons) == 0 {
		return nil
	}
	return reasons
}

func cautions(v api.VM, around Surroundings) map[string]string {
	if around.AttachedDisk == "" {
		return nil
	}

	text := v.Name + " could boot from the attached disk " + around.AttachedDisk + ", whose file systems may have the UUIDs of its own; detach that first"
	return map[string]string{string(api.Start): text, string(api.Reboot): text, string(api.Reset): text}
}

func actions(v api.VM, around Surroundings) []string {
	if !isFromOwner(v) && !around.CanTakeOver {
		return nil
	}

	isStopped := v.State == stateStopped || around.CanTakeOver
	isRunning := v.State == stateRunning
	isPaused := v.State == statePaused && !v.InDrill
	isSettled := isStopped || isRunning || isPaused

	var allowed []string
	allow := func(action string, applies bool) {
		if applies && v.Refusals[action] == "" {
			allowed = append(allowed, action)
		}
	}
	allow(string(api.Start), isStopped)
	allow(string(api.Unpause), isPaused)
	allow(string(api.Stop), isRunning)
	allow(string(api.Reboot), isRunning)
	allow(string(api.Pause), isRunning)
	allow(string(api.Reset), isRunning || isPaused)
	allow(string(api.Kill), !isStopped || v.Run)
	allow(api.ActionMigrate, isSettled)
	allow(api.ActionClone, isSettled)
	allow(api.ActionRemove, v.State == stateStopped)
	return allowed
}
