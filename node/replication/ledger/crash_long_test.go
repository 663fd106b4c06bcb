//go:build long && !race

package ledger

import "testing"

func init() { crashSeeds = 20 }

func TestMutantsAreCaught(t *testing.T) {
mutants:
	for m := noMutant + 1; m <= coolUnsaved; m++ {
		for seed := range uint64(crashSeeds) {
			if _, _, err := everyCut(t, m, seed); err != nil {
				t.Logf("mutant %d: %v", m, err)
				continue mutants
			}
		}
		t.Errorf("mutant %d was not caught", m)
	}
}
