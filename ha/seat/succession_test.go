package seat

import (
	"slices"
	"testing"

	"vmctl/ha"
)

func newCedingWorld(seed uint64, guests int, m mutant) *world {
	w := newWorld(seed, guests, m)
	w.cedes = true
	return w
}

func TestSchedulesWithSuccession(t *testing.T) {
	if total := checkSchedules(t, newCedingWorld, *firstSeed, max(1, *schedules/5)); *schedules > 1 && total["seeds"] == 0 {
		t.Error("no owner has ceded a seat")
	}
}

func TestSuccessionMutants(t *testing.T) {
	for m, seed := range map[mutant]uint64{mutantSucceedAtOnce: 102, mutantWritesAfterSeed: 39} { // the search begins at a seed that has exposed it
		violation := ""
		for ; violation == "" && seed < 2000; seed++ {
			violation = newCedingWorld(seed, 2, m).play(seed)
		}
		if t.Logf("%s: schedule %d: %s", m, seed-1, violation); violation == "" || newCedingWorld(seed-1, 2, "").play(seed-1) != "" {
			t.Errorf("no schedule detects the mutant: %s", m)
		}
	}
}

// survivesOwner moves a replica, and cuts the owner's power after some ticks. Its last messages reach only the hosts in
// the set reached. It reports whether the guest then runs elsewhere.
func survivesOwner(t *testing.T, w *world, ticks, reached int) bool {
	g, owner := w.guests[0], w.hosts[0]
	w.place(g, w.hosts[2])
	w.run(ticks)
	w.runAgent(owner)
	w.packets = slices.DeleteFunc(w.packets, func(p packet) bool { return p.from == 0 && reached>>(p.to-1)&1 == 0 })
	w.powerOff(owner)
	w.run(10 * seconds)
	survives := w.runs(w.hosts[1], g) || w.runs(w.hosts[2], g)
	if w.settle() != "" {
		t.Errorf("after %d ticks, reaching %03b: %s", ticks, reached, w.violation)
	}
	return survives
}

func TestOwnerDiesAtEveryStepOfAMove(t *testing.T) {
	outages := map[string]int{}
	for ticks := range changeTicks {
		for reached := range 1 << (hostCount - 1) {
			if !survivesOwner(t, newCedingWorld(0, 1, ""), ticks, reached) {
				t.Errorf("after %d ticks, reaching %03b: the guest does not fail over", ticks, reached)
			}
			for name, w := range map[string]*world{"without succession": newWorld(0, 1, ""), "without a relay": newCedingWorld(0, 1, mutantNoRelay)} {
				if outages[name] == 0 && !survivesOwner(t, w, ticks, reached) {
					outages[name]++
				}
			}
		}
	}
	if len(outages) != 2 {
		t.Errorf("the test finds an outage only %v", outages)
	}
}

// A standby ignores the switchover of a seat that it has never heard of, and the guest would have no owner.
func TestSwitchoverRightAfterASuccession(t *testing.T) {
	for _, seed := range []uint64{1136, 1963, 1987, 1991, 2849} {
		if violation := newCedingWorld(seed, 2, "").play(seed); violation != "" {
			t.Errorf("schedule %d: %s", seed, violation)
		}
	}
}

func TestEveryFaultDuringASuccession(t *testing.T) {
	t.Log(explore(t, newCedingWorld, nil, faultsDuringChange(), 1), "runs")
}

func TestRelayReachesAHostThatHasNeverHadAPair(t *testing.T) {
	n, err := NewNode(Setup{Self: "c", AgentStartCount: 1, Timing: timing})
	if err != nil {
		t.Fatal(err)
	}
	ceded := ha.GuestRecord{
		Guest: ID{UUID: "g", Number: 1}.Guest(), Epoch: 1, Owner: "a", Standby: "b", NextStandby: "c", NextArbiter: "vote-b",
		Run: true, Level: ha.LevelRestart, Outdated: true,
	}
	n.Step(0, "b", ha.Received{Message: ha.Heartbeat{From: "b", Ceded: []ha.GuestRecord{ceded}}})
	if s, live := n.Current("g"); !live || s.Partner != "a" {
		t.Errorf("the next standby has the seat %+v", s)
	}
}
