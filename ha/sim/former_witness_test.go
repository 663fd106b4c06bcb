package sim_test

import (
	"testing"

	"vmctl/ha/sim"
)

// TestFormerWitness checks that, after a change to ModePreferredNode, a guest does not keep running on a
// longer lease from its former witness. The other node does not wait for that lease to expire.
func TestFormerWitness(t *testing.T) {
	for _, seed := range []uint64{6664, 11144, 11635, 13585} {
		_, err := sim.Run(sim.Options{Seed: seed, VaryLease: true})
		if err != nil {
			t.Error(err)
		}
	}
}
