package guest

import (
	"testing"

	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/qmp/qmptest"
)

// TestPauseThatWasNotCarriedOut checks that adoption drops a pause request that the previous agent
// stored but never sent to QEMU.
func TestPauseThatWasNotCarriedOut(t *testing.T) {
	t.Parallel()
	for runState, stays := range map[string]bool{"running": false, "paused": true} {
		t.Run(runState, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := newLeftoverGuest(t)
			yes := true
			statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Paused = &yes })
			monitor.Handle("query-status", func(*qmptest.Call) (any, error) {
				return map[string]any{"status": runState, "running": runState == string(vm.StateRunning)}, nil
			})
			mustAdopt(t, g, client)
			if got := g.State().Record().Paused; (got != nil) != stays {
				t.Errorf("the pause is still recorded: %v, want %v", got != nil, stays)
			}
		})
	}
}
