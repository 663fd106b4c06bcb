package replication

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// standbyResumeTimeout limits resuming a guest in its standby, which normally takes milliseconds.
const standbyResumeTimeout = 3 * time.Second

// errNoStandby means that no standby was running. It is not reported as a standby failure.
var errNoStandby = errors.New("there was no standby")

// attractTraffic starts to redirect the network to the standby, if there is one, so that the durable writes of a
// failover do not delay that. The standby must not be used until the returned function has been called.
func (s *Standby) attractTraffic() (wait func()) {
	var done sync.WaitGroup
	if w := s.qemu; w != nil {
		done.Go(func() { run.AttractTraffic(s.guest, w.Machine) })
	}
	return done.Wait
}

// resume resumes the guest in its standby QEMU. After an error the standby is gone, but a
// new QEMU can still use the checkpoint, unless the standby got as far as committing it.
func (s *Standby) resume(ctx context.Context, epoch uint64, saved run.SavedState) (*state.Machine, error) {
	w := s.qemu
	if w == nil {
		return nil, fmt.Errorf("%w: %s", errNoStandby, s.guest.State().StandbyStatus())
	}
	ctx, cancel := context.WithTimeout(ctx, standbyResumeTimeout)
	defer cancel()
	var err error
	if end, ended := w.Exited(); ended {
		err = fmt.Errorf("it stopped: %s", end)
	} else if why := w.unfitReason(s.guest, saved.RAM); why != "" {
		err = errors.New(why)
	} else if err = vm.WriteCloudInitSeed(s.guest.Spec(), s.guest.Layout); err == nil { // the cloud-init seed may have changed since the standby started
		err = s.host.Runner.Resume(ctx, s.guest, w.Machine, epoch, saved)
	}
	if err != nil {
		s.Stop(err.Error())
		return nil, fmt.Errorf("resume it in its standby: %w", err)
	}
	s.markPromoted()
	return w.Machine, nil
}

// resumeInNewQEMU loads a checkpoint into a new QEMU, and resumes the guest unless it is to stay
// paused.
func (s *Secondary) resumeInNewQEMU(ctx context.Context, epoch uint64, from replica.Checkpoint, rep *checkpoint.Replica) (*state.Machine, error) {
	return s.host.Runner.StartFromSavedState(ctx, s.guest, epoch, s.savedState(from, rep), vm.StartOptions{UseReplicaDisks: true})
}

// savedState converts a checkpoint to the form from which package run resumes a guest. Its Commit
// callback rolls the disks back to the checkpoint, which cannot be used again afterwards.
func (s *Secondary) savedState(from replica.Checkpoint, rep *checkpoint.Replica) run.SavedState {
	return run.SavedState{
		Devices: from.DeviceState, RAM: from.RAMPath, Connections: from.Connections, Output: from.Output,
		CapturedAt: func() time.Time {
			return time.Now().Add(-from.ClockLag - s.ages.age(from.Time, guard.BoottimeNS(), time.Now()))
		},
		ShouldRun: func() bool { return s.runStateAfterResume(from) == string(vm.StateRunning) },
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
