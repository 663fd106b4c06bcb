//go:build !race

package sim

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/forecast"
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

// siteOf describes the guests that run now, from the facts that the agents would take from their cores.
func siteOf(st *stage) forecast.Site {
	var site forecast.Site
	cores := map[ha.NodeID]ha.LeaseCoreStatus{}
	answers := func(core ha.LeaseCoreStatus, seen ha.Time) bool {
		return seen != 0 && core.Now-seen <= core.FailureTimeout
	}
	for i, h := range st.w.hosts[:nodes] {
		host := forecast.Host{Name: string(h.id)}
		if h.power {
			core := h.core.(*ha.LeaseCore).Status()
			if cores[h.id] = core; !answers(core, core.WitnessLastSeen) {
				host.NoVoteWith = []string{string(st.w.hosts[1-i].id)}
			}
		}
		site.Hosts = append(site.Hosts, host)
	}
	for _, h := range st.w.hosts[:nodes] {
		core := cores[h.id]
		for _, g := range core.Guests {
			if g.Owner != h.id || !runsOn(st, h, string(g.Guest)) {
				continue
			}
			site.Mode, site.Bias = core.Cluster.Mode, string(core.Cluster.Bias)
			facts := forecast.Guest{
				Name: string(g.Guest), Owner: string(h.id), Partner: string(g.Standby), Run: true, Level: g.Level, Gap: "it has no replica",
				PartnerSilent: !answers(core, core.PeerLastSeen), NeedsLease: g.Deadline != ha.Forever, Pending: !g.TiebreakerInForce,
				Vote: forecast.Vote{Name: string(core.Cluster.Witness), IsWitness: true, Silent: !answers(core, core.WitnessLastSeen)},
			}
			// An agent also knows from its replication stream whether the partner is ready.
			isReady := slices.ContainsFunc(cores[g.Standby].Guests, func(r ha.GuestStatus) bool { return r.Guest == g.Guest && r.ReplicaResumable })
			if !g.Outdated && isReady {
				facts.Covers = g.Level
			}
			site.Guests = append(site.Guests, facts)
		}
	}
	return site
}

func runsOn(st *stage, h *host, guest string) bool {
	i := slices.IndexFunc(st.w.guests, func(v *volume) bool { return string(v.id) == guest })
	return i >= 0 && h.power && st.executes(h, st.w.guests[i])
}

// TestPredictionsComeTrue checks package forecast against the protocol. At the end of every scenario it asks
// what would happen to each guest without one host, and then powers that host off.
func TestPredictionsComeTrue(t *testing.T) {
	seen := map[forecast.Fate]int{}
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
			failure := forecast.Failure{Part: forecast.Power, Host: string(lost.id)}
			if lost.isWitness() {
				failure = forecast.Failure{Part: forecast.Witness}
			}
			predicted := siteOf(st).Without(failure)
			st.powerOff(lost)
			st.until(time.Duration(st.w.now-st.begin) + 20*time.Second)
			for _, o := range predicted {
				runs := slices.ContainsFunc(st.w.hosts[:nodes], func(h *host) bool { return string(h.id) == o.Host && runsOn(st, h, o.Guest) })
				if runs != slices.Contains([]forecast.Fate{forecast.GoesOn, forecast.Resumes, forecast.Boots}, o.Fate) {
					t.Errorf("%s: predicted %+v; the guest runs there: %v", filepath.Base(dir), o, runs)
				}
				seen[o.Fate]++
			}
		}
	}
	if t.Logf("compared: %v", seen); len(seen) < 4 {
		t.Error("the scenarios did not cover every predicted outcome")
	}
}
