package scheduler

import "vmctl/ha"

// RecoveryStatus is a guest's recovery state, for display. Phase is one of the Phase constants, and
// Text gives the reason.
type RecoveryStatus struct {
	Phase string
	Text  string
}

// Values of RecoveryStatus.Phase. A guest is idle if another node owns it or if it should not run.
const (
	PhaseIdle        = "idle"
	PhaseWaiting     = "waiting"
	PhaseStarting    = "starting"
	PhaseRunning     = "running"
	PhaseRetrying    = "retrying"
	PhaseFailed      = "failed"
	PhaseLeftStopped = "left"
)

// RecoveryStatus returns a guest's current recovery state.
func (p *RecoveryPlanner) RecoveryStatus(id ha.GuestID) RecoveryStatus {
	g := p.find(id)
	if g == nil {
		return RecoveryStatus{Phase: PhaseIdle}
	}
	phaseNames := [...]string{PhaseIdle, PhaseWaiting, PhaseStarting, PhaseRunning, PhaseRetrying, PhaseFailed, PhaseLeftStopped}
	s := RecoveryStatus{Phase: phaseNames[g.phase], Text: g.lastNote.Text}
	switch {
	case g.alarm != "":
		s.Text = g.alarmText
	case g.phase == idle || g.phase == running && !g.lastNote.Kind.isPendingFailback():
		s.Text = ""
	}
	return s
}

// isPendingFailback reports whether the kind describes a failback that has not completed yet.
func (k AlarmOrExplanationKind) isPendingFailback() bool {
	return k == KindFailbackWaits || k == KindFailbackStarts || k == KindFailbackFailed
}
