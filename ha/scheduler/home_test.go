package scheduler

import "testing"

// Changing a guest's failback policy to never removes the pending failback from its state.
func TestNeverMeansNever(t *testing.T) {
	b := newBench(t)
	b.peers("web", homing)
	b.peerDies()
	b.take("web")
	b.run(2 * second)
	if said := b.planner.State("web"); said.Phase != PhaseRunning || said.Text == "" {
		t.Fatalf("away from home: %+v", said)
	}
	b.change("web", func(g *Guest) { g.Policy.Failback = Never })
	if said := b.planner.State("web"); said != (State{Phase: PhaseRunning}) {
		t.Errorf("its user lets it stay: %+v", said)
	}
	b.change("web", func(g *Guest) { g.Policy.Failback = WhenSynced })
	if said := b.planner.State("web"); said.Text == "" {
		t.Errorf("and has it move home again: %+v", said)
	}
}
