package replication

import (
	"context"
	"errors"
	"os"
	"testing"

	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// TestIncomingMigrationIsRecordedFirst checks that no incoming QEMU is started if the migration
// cannot be recorded. Such a QEMU could be orphaned forever.
func TestIncomingMigrationIsRecordedFirst(t *testing.T) {
	for _, stored := range []bool{true, false} {
		s, started := newTestSecondary(t, "b"), false
		if err := os.MkdirAll(s.guest.Layout.Runtime, 0o700); err != nil {
			t.Fatal(err)
		}
		s.host.Runner.UsedDisks = func(string) []string { return nil }
		s.host.Runner.Platform = vm.Platform{LaunchGuard: func(context.Context, guard.LaunchConfig) (vm.Guard, error) {
			started = true
			return nil, errors.New("no QEMU")
		}}
		if !stored {
			if err := s.test.Host.DB.Close(); err != nil {
				t.Fatal(err)
			}
		}
		a := &incomingMigration{memory: records.IncomingPostCopy{Epoch: 1}, ready: make(chan error, 1), requestDone: make(chan struct{})}
		s.Standby.runIncoming(t.Context(), a)
		if err := <-a.ready; err == nil || started != stored {
			t.Errorf("store works: %v; QEMU started: %v, %v", stored, started, err)
		}
		if s.guest.State().LocalState().PostCopy != nil {
			t.Error("the failed incoming migration is still recorded")
		}
	}
}
