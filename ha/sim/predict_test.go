//go:build !race

package sim

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
)

// runToRest runs a scenario to its end and a little longer. It returns nil if a fault remains that
// no core can know about: a guest that cannot start, a failing store or fencing device, or an agent
// that is not running.
func runToRest(t *testing.T, s *Scenario) *stage {
	st, err := newStage(s)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range s.events {
		if err := st.runUntil(e.moment); err != nil {
			t.Fatal(err)
		}
		if e.verb.check == nil {
			e.verb.do(st, e.args)
			st.observe()
		}
	}
	st.until(time.Duration(st.w.now-st.begin) + 10*time.Second)
	for _, h := range st.w.hosts {
		if h.power && (!h.running() || h.full > 0 || h.slow > 0 || st.fenceErrs[h.id] != "") {
			return nil
		}
	}
	for _, why := range st.startErrs {
		if why != "" {
			return nil
		}
	}
	return st
}

// TestPredictionsComeTrue checks ha.PredictVoterLoss. At the end of every scenario it asks the cores
// what would happen to each guest without one host, and then powers that host off.
func TestPredictionsComeTrue(t *testing.T) {
	seen := map[ha.VoterLossOutcome]int{}
	for i, dir := range scenarioDirs(t) {
		if (underRace || testing.Short()) && i%8 != 0 {
			continue
		}
		s, err := LoadScenario(dir)
		if err != nil {
			t.Fatal(err)
		}
		for index := range nodes + 1 {
			st := runToRest(t, s)
			if st == nil {
				break
			}
			lost := st.w.hosts[index]
			if !lost.power || lost.isWitness() && st.w.hosts[0].cluster.Witness != lost.id {
				continue
			}
			predicted := map[*host][]ha.VoterLossPrediction{}
			for _, h := range st.w.hosts[:nodes] {
				if h != lost && h.power {
					predicted[h] = ha.PredictVoterLoss(h.core.(*ha.LeaseCore), !lost.isWitness())
				}
			}
			st.powerOff(lost)
			st.until(time.Duration(st.w.now-st.begin) + 20*time.Second)
			for h, predictions := range predicted {
				for _, o := range predictions {
					g := slices.IndexFunc(st.w.guests, func(v *volume) bool { return v.id == o.Guest })
					if runs := st.executes(h, st.w.guests[g]); runs != (o.Outcome == ha.KeepsRunning || o.Outcome == ha.FailsOver) {
						t.Errorf("%s, without %s: %s predicted %+v; the guest runs there: %v", filepath.Base(dir), lost.id, h.id, o, runs)
					}
					seen[o.Outcome]++
				}
			}
		}
	}
	if t.Logf("compared: %v", seen); len(seen) != 4 {
		t.Error("the scenarios did not cover every predicted outcome")
	}
}
