package recorder

import (
	"time"

	"vmctl/ha"
	"vmctl/node/availability"
	"vmctl/node/history"
	"vmctl/node/records"
	"vmctl/node/state"
)

// arrival is a change of owner whose guest has not run here yet.
type arrival struct {
	state.Arrival
	epoch uint64
}

func (a *arrival) isPlanned() bool { return a.Cause == ha.CauseSwitchover || a.Cause == ha.CauseDrill }

func (a *arrival) isFailover() bool { return a.Cause != ha.CauseSwitchover && !a.Stopped }

// lookAtArrival returns an entry when a guest has failed over to this node, and another when it runs.
func (o *observer) lookAtArrival(seen *observed, current *state.State) []history.Entry {
	if !current.IsOwner() {
		return nil
	}
	notice := seen.guest.TakeArrival()
	isNew := notice != nil
	if isNew {
		seen.arrival = &arrival{*notice, current.Epoch()}
	}

	a := seen.arrival
	if a == nil || (!isNew && !current.IsRunning()) {
		return nil
	}
	entry := availability.Takeover{
		Guest: seen.guest.ID, Epoch: a.epoch, Time: a.Time.Unix(), From: string(a.From), To: o.service.Node, Cause: string(a.Cause),
	}
	if a.Silence > 0 {
		entry.LastContact = a.Time.Add(-a.Silence).Unix()
	}
	if current.IsRunning() {
		entry.Lost, entry.LostSeconds = a.loss(current)
		seen.arrival = nil
	}

	if !a.isFailover() {
		return nil
	}
	return []history.Entry{{Takeover: &entry}}
}

// loss says what the guest lacks, now that it runs.
func (a *arrival) loss(current *state.State) (_ availability.Loss, seconds float64) {
	m := current.Machine()
	switch {
	case m.OutputWasBuffered:
		return availability.LostNothing, 0
	case !m.ResumedCheckpointTime.IsZero():
		lastContact := a.Time.Add(-a.Silence)
		return availability.LostCheckpoint, max(0, lastContact.Sub(m.ResumedCheckpointTime)).Round(time.Millisecond).Seconds()
	}

	promoted := current.LocalState().Takeover
	if promoted == nil {
		return availability.LostWrites, 0
	}
	// Without checkpoints nothing is rolled back, so only writes that were not flushed can be missing.
	hasFlushedWrites := promoted.Kept == records.KeptToCheckpoint && !current.Record().OwnProtection().ResumesOnFailover()
	if promoted.Kept == records.KeptAll || hasFlushedWrites {
		return availability.LostMemory, 0
	}
	return availability.LostWrites, 0
}
