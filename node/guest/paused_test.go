package guest

import (
	"testing"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/qmp/qmptest"
)

// TestPauseThatWasNotCarriedOut checks that adoption drops a pause request that the previous agent
// stored but never sent to QEMU.
func TestPauseThatWasNotCarriedOut(t *testing.T) {
	t.Parallel()
	for doing, stays := range map[string]bool{"running": false, "paused": true} {
		t.Run(doing, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := leftBehind(t)
			yes := true
			g.Change(func(s *state.State) { s.Record.Paused = &yes })
			monitor.Handle("query-status", func(*qmptest.Call) (any, error) {
				return map[string]any{"status": doing, "running": doing == string(vm.StateRunning)}, nil
			})
			adopted(t, g, client)
			if got := g.Now().Record.Paused; (got != nil) != stays {
				t.Errorf("the word stays: %v, want %v", got != nil, stays)
			}
		})
	}
}
