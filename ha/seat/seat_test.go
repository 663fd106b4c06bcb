package seat

import (
	"flag"
	"fmt"
	"strings"
	"testing"

	"vmctl/ha"
)

var (
	schedules = flag.Uint64("seat.schedules", 200, "number of random schedules")
	firstSeed = flag.Uint64("seat.seed", 0, "seed of the first schedule; a single schedule is traced")
)

type worldMaker func(seed uint64, guests int, m mutant) *world

func checkSchedules(t *testing.T, newWorld worldMaker, first, count uint64) (total map[string]int) {
	total = map[string]int{}
	for seed := first; seed < first+count; seed++ {
		w := newWorld(seed, 2, "")
		if count == 1 {
			w.trace = t.Logf
		}
		if violation := w.play(seed); violation != "" {
			short := strings.Replace(t.Name(), "Many", "", 1) // the long tests ignore the flags
			t.Errorf("%s at tick %d; replay it with -run '%s$' -seat.schedules 1 -seat.seed %d", violation, w.ticks, short, seed)
		}
		for name, n := range w.counts {
			total[name] += n
		}
	}
	t.Log(count, "schedules:", total)
	return total
}

func TestSchedules(t *testing.T) { checkSchedules(t, newWorld, *firstSeed, *schedules) }

func TestMutants(t *testing.T) {
	for _, m := range []mutant{
		mutantNoWait, mutantUnarmed, mutantRepairSeparately, mutantActionsByUUID, mutantNoFloor,
		mutantTwoTransactions, mutantSweepEarly, mutantVoterReinstalled,
	} {
		seed, violation := uint64(0), ""
		for ; violation == "" && seed < 2000; seed++ {
			violation = newWorld(seed, 2, m).play(seed)
		}
		if t.Logf("%s: schedule %d: %s", m, seed-1, violation); violation == "" || newWorld(seed-1, 2, "").play(seed-1) != "" {
			t.Errorf("no schedule detects the mutant: %s", m)
		}
	}
}

type timedFault struct {
	name   string
	tick   int
	inject func(*world)
}

func (f timedFault) String() string { return fmt.Sprint(f.name, " at tick ", f.tick) }

// changeTicks is the duration of an undisturbed change of pair.
const changeTicks = 5

func faultsDuringChange() (faults []timedFault) {
	for at := range changeTicks {
		add := func(inject func(*world), name ...any) {
			faults = append(faults, timedFault{fmt.Sprint(name...), at, inject})
		}
		for i := range hostCount {
			add(func(w *world) { w.powerOff(w.hosts[i]) }, "power off ", i)
			add(func(w *world) { w.hosts[i].node = nil; w.start(w.hosts[i]) }, "restart ", i)
			add(func(w *world) { w.isolate(w.hosts[i], true) }, "isolate ", i)
			add(func(w *world) { w.place(w.guests[0], w.hosts[i]) }, "place on ", i)
			for j := range hostCount {
				if i != j {
					add(func(w *world) { w.cut[i][j] = true }, "cut ", i, j)
				}
			}
			for fault := storeFails; fault <= crashAfterWrite; fault++ {
				add(func(w *world) { w.hosts[i].storeFaults = append(w.hosts[i].storeFaults, fault) }, "store ", i, fault)
			}
		}
	}
	return faults
}

// explore changes a guest's pair under the chosen faults and every combination of up to depth more.
func explore(t *testing.T, newWorld worldMaker, chosen, rest []timedFault, depth int) (runs int) {
	w := newWorld(0, 1, "")
	w.place(w.guests[0], w.hosts[2])
	for at := range changeTicks {
		for _, fault := range chosen {
			if fault.tick == at {
				fault.inject(w)
			}
		}
		w.run(1)
	}
	if s, _ := w.owned(w.hosts[0], w.guests[0]); chosen == nil && (s.Partner != "n2" || s.Record.Arbiter == "" || s.Record.Outdated) {
		t.Fatalf("the faults do not cover the whole change: %+v", s)
	}
	if w.run(5 * seconds); w.settle() != "" {
		t.Fatalf("%v: %s", chosen, w.violation)
	}
	for i := 0; depth > 0 && i < len(rest); i++ {
		runs += explore(t, newWorld, append(chosen, rest[i]), rest[i+1:], depth-1)
	}
	return runs + 1
}

func TestEveryFaultDuringAChange(t *testing.T) {
	t.Log(explore(t, newWorld, nil, faultsDuringChange(), 1), "runs")
}

func TestTwoPowerCutsInTurn(t *testing.T) {
	w := newWorld(0, 1, "")
	g := w.guests[0]
	for i := range 2 {
		w.registryDown = true
		w.powerOff(w.hosts[i])
		if w.run(4 * seconds); !w.runs(w.hosts[i+1], g) {
			t.Fatalf("the guest does not fail over from host %d: %s", i, w.violation)
		}
		w.registryDown = false
		w.place(g, w.hosts[i+2])
		w.run(2 * seconds)
	}
	if w.settle() != "" {
		t.Error(w.violation)
	}
}

// The operator is right that the former owner is off, but the guest has failed over in its next pair.
func TestPromoteOnAFormerStandby(t *testing.T) {
	for name, prepare := range map[string]func(*world){
		"current registry":  func(*world) {},
		"absent registry":   func(w *world) { w.registryDown = true },
		"registry set back": func(w *world) { w.guests[0].reserved = 0 },
		"reconnected":       func(w *world) { w.guests[0].reserved = 0; clear(w.cut[:]) },
	} {
		for m, want := range map[mutant]string{"": "", mutantPromoteInPair: "a guest runs twice"} {
			w := newWorld(0, 1, m)
			w.isolate(w.hosts[1], true)
			w.place(w.guests[0], w.hosts[2])
			w.run(2 * seconds)
			w.powerOff(w.hosts[0])
			w.run(4 * seconds)
			prepare(w)
			accepted := w.promote(w.hosts[1], w.guests[0], false)
			if w.run(1); w.violation != want || accepted != (m != "") {
				t.Errorf("%s, mutant %q: accepted %t, violation %q", name, m, accepted, w.violation)
			}
		}
	}
}

// No survivor knows of the owner's new seat, so only the registry can show that a promotion is unsafe.
func TestPromoteAfterAnUnseenChange(t *testing.T) {
	for _, m := range []mutant{"", mutantNoReservation} {
		for _, registryDown := range []bool{false, true} {
			w := newWorld(0, 1, m)
			w.cut[0][1], w.cut[0][2], w.registryDown = true, true, registryDown
			w.place(w.guests[0], w.hosts[2])
			w.run(2 * seconds)
			w.powerOff(w.hosts[0])
			w.powerOff(w.hosts[3])
			w.run(4 * seconds)
			w.registryDown = false
			accepted := w.promote(w.hosts[1], w.guests[0], false)
			if violation := w.settle(); accepted != registryDown || (violation != "") != (accepted && m != "") {
				t.Errorf("mutant %q, registry down %t: accepted %t, violation %q", m, registryDown, accepted, violation)
			}
		}
	}
}

// A restarted third vote gets a heartbeat from before the failover. It must still refuse the former owner.
func TestOldHeartbeatAtARestartedVoter(t *testing.T) {
	for m, want := range map[mutant]string{"": "", mutantDropTombstones: "a guest runs twice"} {
		w := newWorld(0, 1, m)
		w.isolate(w.hosts[0], true)
		w.run(4 * seconds)
		w.place(w.guests[0], w.hosts[2])
		w.run(2 * seconds)
		w.powerOff(w.hosts[3])
		w.start(w.hosts[3])
		w.vote(w.hosts[3], pairOf(w.hosts[0], w.hosts[1]), ha.Received{Message: ha.Heartbeat{From: "n1", Boot: 1, Seq: 1}})
		w.cut[0][3], w.cut[3][0], w.cut[1][3] = false, false, true
		if w.run(2 * seconds); w.violation != want {
			t.Errorf("mutant %q: violation %q", m, w.violation)
		}
	}
}

func TestHostsWithoutFloorsRetireAnEndedSeat(t *testing.T) {
	for _, replaced := range [][]int{{0}, {1}, {0, 1}} {
		w := newWorld(0, 1, "")
		w.cut[1][3] = true // the third vote cannot sweep
		w.remove(w.hosts[0], w.guests[0])
		if w.run(2 * seconds); len(w.hosts[3].votes[pairOf(w.hosts[0], w.hosts[1])]) != 1 || !w.guests[0].removed {
			t.Fatal("the third vote is not the last to have the seat")
		}
		for _, i := range replaced {
			w.powerOff(w.hosts[i])
			clear(w.hosts[i].floors)
		}
		if w.settle() != "" {
			t.Errorf("without the floors of the hosts %v: %s", replaced, w.violation)
		}
	}
}

func TestRetireLeavesAHeldSeat(t *testing.T) {
	w := newWorld(0, 1, "")
	for _, h := range w.hosts[:2] {
		w.execute(h, h.node.Retire(w.now(h), ID{"g0", 3}))
	}
	if w.settle() != "" {
		t.Error(w.violation)
	}
}

func FuzzID(f *testing.F) {
	for _, seed := range []string{"a", "a#1", "a#0", "a#01", "a#", "a#1#2", "a#18446744073709551615"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if id := Of(ha.GuestID(text)); id.Guest() != ha.GuestID(text) || id.Next().Number == 0 {
			t.Errorf("%q reads as %+v", text, id)
		}
	})
}
