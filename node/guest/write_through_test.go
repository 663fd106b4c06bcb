package guest

import (
	"context"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
)

// tracedMachine is a QEMU whose descriptors can be replaced only while ptrace is allowed.
type tracedMachine struct{ allowsPtrace, isReopened, isDrained atomic.Bool }

func (m *tracedMachine) ReopenSATAImages(context.Context) { m.isReopened.Store(true) }

func (m *tracedMachine) RetryWriteThrough(context.Context) error {
	m.isDrained.Store(true)
	if m.allowsPtrace.Load() {
		return nil
	}
	return syscall.EPERM
}

func (*tracedMachine) IsCausedByQEMUExit(context.Context, error) bool { return false }

func TestAlarmLastsWhileASATADiskIsNotWriteThrough(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, m := newTestGuest(t, "a"), &tracedMachine{}
		statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Spec.Disks = []specs.Disk{{Name: "d", Bus: specs.BusSATA}} })
		wantAlarms := func(want ...string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for _, alarm := range g.Hardware.alarms.List() {
				got = append(got, alarm.Kind)
			}
			if !slices.Equal(got, want) {
				t.Errorf("got the alarms %q, want %q", got, want)
			}
		}

		stop := task.Start(t.Context(), func(ctx context.Context) { g.Hardware.keepWriteThrough(ctx, m) })
		wantAlarms(alarmWriteThrough)

		m.allowsPtrace.Store(true)
		time.Sleep(writeThroughRetryInterval)
		wantAlarms()

		m.allowsPtrace.Store(false)
		time.Sleep(writeThroughRetryInterval)
		wantAlarms(alarmWriteThrough)

		stop() // QEMU has exited
		wantAlarms()
	})
}

// The writes of an adopted guest wait for its link, which needs QEMU's monitor. A drain would block that monitor.
func TestAdoptedSATADiskIsDrainedOnlyAfterItsLink(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, m := newTestGuest(t, "a"), &tracedMachine{}
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Record.Spec.Disks = []specs.Disk{{Name: "d", Bus: specs.BusSATA}}
			s.Record.Spec.Protection.Level = specs.ProtectRestart
			s.Machine = &state.Machine{StartedByPreviousAgent: true, AdoptedAt: time.Now()}
		})

		defer task.Start(t.Context(), func(ctx context.Context) { g.Hardware.keepWriteThrough(ctx, m) })()
		synctest.Wait()
		if !m.isReopened.Load() || m.isDrained.Load() {
			t.Errorf("before the link, the image is reopened: %t, and the disk is drained: %t", m.isReopened.Load(), m.isDrained.Load())
		}

		g.MarkReplicaSynced()
		synctest.Wait()
		if !m.isDrained.Load() {
			t.Error("the disk's nodes are never changed")
		}
	})
}
