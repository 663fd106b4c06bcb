package scheduler

import "testing"

// Changing a guest's failback policy to never removes the pending failback from its state.
func TestFailbackNeverClearsState(t *testing.T) {
	b := newHarness(t)
	b.addPeerGuest("web", withFailback)
	b.peerDies()
	b.takeOver("web")
	b.run(2 * second)
	if state := b.planner.RecoveryStatus("web"); state.Phase != PhaseRunning || state.Text == "" {
		t.Fatalf("after the failover: %+v", state)
	}
	b.change("web", func(g *GuestStateReport) { g.Policy.Failback = FailbackNever })
	if state := b.planner.RecoveryStatus("web"); state != (RecoveryStatus{Phase: PhaseRunning}) {
		t.Errorf("after disabling failback: %+v", state)
	}
	b.change("web", func(g *GuestStateReport) { g.Policy.Failback = FailbackWhenSynced })
	if state := b.planner.RecoveryStatus("web"); state.Text == "" {
		t.Errorf("after enabling failback again: %+v", state)
	}
}
