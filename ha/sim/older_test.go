package sim_test

import (
	"testing"

	"vmctl/ha/sim"
)

// TestUpgradedVoters: the record that a voter stored before it was upgraded lacks the
// length of leases, and the owner took the upgraded voter to wait for longer ones.
func TestUpgradedVoters(t *testing.T) {
	play(t, true, 4011, 5198, 5677, 10087, 13088)
}

// TestFormerWitness: a guest that got the mode bias lived on under a longer lease of its
// former witness, for which the other node does not wait.
func TestFormerWitness(t *testing.T) { play(t, false, 6664, 11144, 11635, 13585) }

func play(t *testing.T, duels bool, seeds ...uint64) {
	for _, seed := range seeds {
		stats, err := sim.Run(sim.Options{Seed: seed, Duels: duels, Lengths: true, Upgrades: true})
		if err != nil {
			t.Error(err)
		}
		if stats.Upgrades == 0 {
			t.Errorf("seed %d: nobody was upgraded", seed)
		}
	}
}
