package replication

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
)

// resumeInNewQEMU loads a checkpoint into a new QEMU, and resumes the guest unless it is to stay
// paused.
func (s *Secondary) resumeInNewQEMU(ctx context.Context, epoch uint64, from replica.Checkpoint, rep *checkpoint.Replica) (*state.Machine, error) {
	return s.host.Runner.StartFromSavedState(ctx, s.guest, epoch, s.savedState(from, rep), vm.StartOptions{UseReplicaDisks: true})
}

// savedState converts a checkpoint to the form from which package run resumes a guest. Its Commit
// callback rolls the disks back to the checkpoint, which cannot be used again afterwards.
func (s *Secondary) savedState(from replica.Checkpoint, rep *checkpoint.Replica) run.SavedState {
	takenAt := func() time.Time { return time.Now().Add(-s.ages.age(from.Time, s.guest.Boot.NowNS(), time.Now())) }
	return run.SavedState{
		Devices: from.DeviceState, RAM: from.RAMPath, Connections: from.Connections, Output: from.Output,
		CheckpointTime: takenAt(), CapturedAt: func() time.Time { return takenAt().Add(-from.ClockLag) },
		ShouldRun: func() bool { return s.runStateAfterResume(from) == string(vm.StateRunning) && !s.staysHeld() },
		Commit:    func(ctx context.Context) error { _, err := rep.ActivatePromotedCheckpoint(ctx); return err },
	}
}

// runStateAfterResume returns the QEMU run state for a guest resumed from a checkpoint. The user's
// last pause or resume command overrides the state in the checkpoint.
func (s *Secondary) runStateAfterResume(from replica.Checkpoint) string {
	return runStateAfterResume(s.guest.State().Record(), from)
}

func runStateAfterResume(record records.Guest, from replica.Checkpoint) string {
	switch {
	case record.Paused == nil:
		return from.RunState
	case *record.Paused:
		return string(vm.StatePaused)
	}
	return string(vm.StateRunning)
}

// ageEstimator measures the age of checkpoints without comparing the clocks of two hosts, either of
// which may be wrong. A checkpoint's stamp is the owner's wall clock in nanoseconds.
type ageEstimator struct {
	mu       sync.Mutex
	watching bool
	last     int64
	lags     []int64 // local CLOCK_BOOTTIME at arrival minus the owner's timestamp, for recent checkpoints
}

// lagWindow is the number of recent checkpoints for which the arrival time is compared with the
// owner's timestamp. The smallest difference approximates the offset between the two hosts' clocks.
const lagWindow = 16

// observe records the owner's timestamp of the replica's newest checkpoint. stamp is 0 if there is
// no checkpoint.
func (s *ageEstimator) observe(stamp, boottime int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.watching && stamp != s.last && stamp != 0 { // skip the first checkpoint seen, which may have arrived long ago
		s.lags = append(s.lags[max(0, len(s.lags)+1-lagWindow):], boottime-stamp)
	}
	s.watching, s.last = true, stamp
}

// age returns how long ago a checkpoint was captured. If this agent saw no checkpoint arrive,
// it has to rely on the wall clocks.
func (s *ageEstimator) age(stamp, boottime int64, wall time.Time) time.Duration {
	s.observe(stamp, boottime)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.lags) == 0 {
		return max(0, wall.Sub(time.Unix(0, stamp)))
	}
	return time.Duration(max(0, boottime-stamp-slices.Min(s.lags)))
}
