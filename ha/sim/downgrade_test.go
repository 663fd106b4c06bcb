package sim_test

import (
	"testing"

	"vmctl/ha/sim"
)

// TestUpgradedVoters is a regression test. A record that a voter stored before its upgrade lacked
// the lease length, yet the owner assumed that the upgraded voter would wait for longer leases.
func TestUpgradedVoters(t *testing.T) {
	runSeeds(t, true, 4011, 5198, 5677, 10087, 13088)
}

// TestFormerWitness is a regression test. After a change to mode bias, a guest kept running under a
// longer lease from its former witness, for which the other node does not wait.
func TestFormerWitness(t *testing.T) { runSeeds(t, false, 6664, 11144, 11635, 13585) }

func runSeeds(t *testing.T, races bool, seeds ...uint64) {
	for _, seed := range seeds {
		stats, err := sim.Run(sim.Options{Seed: seed, Races: races, VaryLease: true, Upgrades: true})
		if err != nil {
			t.Error(err)
		}
		if stats.Upgrades == 0 {
			t.Errorf("seed %d: nobody was upgraded", seed)
		}
	}
}
