package guest

import (
	"context"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
)

// tracedMachine is a QEMU whose descriptors can be replaced only while ptrace is allowed.
type tracedMachine struct{ allowsPtrace atomic.Bool }

func (m *tracedMachine) RetryWriteThrough(context.Context) error {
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
