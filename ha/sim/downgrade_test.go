package sim_test

import (
	"testing"

	"vmctl/ha/sim"
)

// TestUpgradedVoters checks runs in which a voter is upgraded from a release without configurable
// lease lengths. The voter's stored records lack the length, but the owner assumes that the
// upgraded voter waits for the longer leases.
func TestUpgradedVoters(t *testing.T) {
	runSeeds(t, true, 4011, 5198, 5677, 10087, 13088)
}

// TestFormerWitness checks that, after a change to ModePreferredNode, a guest does not keep running on a
// longer lease from its former witness. The other node does not wait for that lease to expire.
func TestFormerWitness(t *testing.T) { runSeeds(t, false, 6664, 11144, 11635, 13585) }

func runSeeds(t *testing.T, races bool, seeds ...uint64) {
	for _, seed := range seeds {
		stats, err := sim.Run(sim.Options{Seed: seed, OnlyFailoverRaces: races, VaryLease: true, Upgrades: true})
		if err != nil {
			t.Error(err)
		}
		if stats.Upgrades == 0 {
			t.Errorf("seed %d: no host was upgraded", seed)
		}
	}
}
