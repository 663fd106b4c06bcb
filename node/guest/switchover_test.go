package guest

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

// TestTransferStoppedFlushesFirst checks that the disks are flushed before the step lock is taken, so that
// other commands do not wait for the flush. The disk is a FIFO, so opening it blocks until the test
// opens the other end.
func TestTransferStoppedFlushesFirst(t *testing.T) {
	t.Parallel()
	disk := filepath.Join(t.TempDir(), "disk")
	if err := syscall.Mkfifo(disk, 0o600); err != nil {
		t.Fatal(err)
	}
	g := newTestGuest(t, "a")
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Probed, s.Record.Run = true, true
		s.Record.Spec.Disks = []specs.Disk{{Name: "d0", Path: disk, Format: specs.FormatRaw}}
	})
	g.steps.Lock() // simulate a running command
	result := make(chan error, 1)
	go func() { result <- g.Switchover.TransferStoppedGuest(t.Context()) }()
	for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(time.Millisecond) {
		writer, err := os.OpenFile(disk, os.O_WRONLY|syscall.O_NONBLOCK, 0) // succeeds once a reader is opening the FIFO
		if err == nil {
			writer.Close()
			break
		}
		if time.Now().After(deadline) {
			t.Error("the disks were not flushed while the command was pending")
			break
		}
	}
	g.steps.Unlock()
	if err := <-result; err == nil {
		t.Error("a guest that should run was transferred as a stopped guest")
	}
}

// TestTransferStopped checks that a guest that was started while its transfer was queued is not
// transferred as a stopped guest.
func TestTransferStopped(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		started func(*statetest.StateFields)
		refused bool
	}{
		"off":     {func(*statetest.StateFields) {}, false},
		"wanted":  {func(s *statetest.StateFields) { s.Record.Run = true }, true},
		"starts":  {func(s *statetest.StateFields) { s.Starting = true }, true},
		"running": {func(s *statetest.StateFields) { s.Machine = &state.Machine{} }, true},
	} {
		g := newTestGuest(t, "a")
		g.FinishLeftoverQEMUCheck()
		statetest.SetState(g, c.started)
		err := g.Switchover.TransferStoppedGuest(t.Context())
		if refused := err != nil && err.Error() == "it is being started"; refused != c.refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}
