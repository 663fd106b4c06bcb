package faults

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"vmctl/node/api"
)

var (
	convergeSeed  = flag.Uint64("converge.seed", 1, "the seed of TestReplicaConverges, to replay a failure")
	convergeSteps = flag.Int("converge.steps", 14, "how many operations TestReplicaConverges runs")
)

// TestReplicaFollowsChanges checks that the replica converges after disk changes that the peer
// receives all at once, or misses altogether.
func TestReplicaFollowsChanges(t *testing.T) {
	runFaults(t, formWithRestartSafeLease, []fault{
		{"a resize and an add while the peer is down", func(s *site) string {
			g := newModelGuest(s, "added")
			g.losePeer(false)
			g.resize(0, diskStep)
			g.add("data", "raw", diskStep)
			return g.finish()
		}},
		{"a stopped guest is restored and migrated", func(s *site) string {
			g := newModelGuest(s, "restored")
			g.snapshot(false)
			g.resize(0, diskStep)
			s.awaitProtected(g.owner, g.name)
			g.stop()
			g.restore(0)
			g.migrate()
			return g.finish()
		}},
	})
}

// TestReplicaConverges runs random operations on a guest that writes to its disk, without waiting
// for the replica in between. Afterwards both nodes must report PROTECTED and have identical disks.
func TestReplicaConverges(t *testing.T) { runRandomOperations(t, *convergeSeed, *convergeSteps) }

// opsPerCheck is the number of operations between convergence checks. Checking only at the end is
// not enough, because a later operation may hide what an earlier one broke.
const opsPerCheck = 20

func runRandomOperations(t *testing.T, seed uint64, steps int) {
	t.Logf("to replay: go test ./node/e2e/faults -run 'TestReplicaConverges$' -converge.seed %d -converge.steps %d", seed, steps)
	runFaults(t, formWithRestartSafeLease, []fault{{name: fmt.Sprint("seed ", seed), reproduce: func(s *site) string {
		g, random := newModelGuest(s, "random"), rand.New(rand.NewPCG(seed, 0))
		var deck []func()
		for step := 1; step <= steps; step++ {
			if len(deck) == 0 { // deck is a shuffled list of all operations, so each runs once before any repeats
				deck = g.operations(random)
				random.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
			}
			deck[0]()
			deck = deck[1:]
			if step%opsPerCheck == 0 || step == steps {
				if problem := g.checkConverged(); problem != "" {
					return fmt.Sprintf("after step %d: %s", step, problem)
				}
			}
		}
		return ""
	}}})
}

// operations returns the operations to choose from. Their arguments depend only on the seed and the
// model, never on timing, so that a seed can be replayed.
func (g *modelGuest) operations(random *rand.Rand) []func() {
	pick := func(choices ...string) string { return choices[random.IntN(len(choices))] }
	toss := func() bool { return random.IntN(2) == 0 }
	resize := func() { g.resize(random.IntN(len(g.disks)), (1+random.IntN(3))*diskStep) }
	remove := func() { g.remove(1 + random.IntN(len(g.disks)-1)) }
	add := func() {
		// There are few names, so that a new disk often reuses the name of a removed disk.
		free := slices.DeleteFunc([]string{"data", "data-2", "logs"}, func(name string) bool {
			return slices.ContainsFunc(g.disks, func(d modelDisk) bool { return d.name == name })
		})
		if len(free) == 0 {
			remove()
			return
		}
		name, format, size := pick(free...), pick("raw", "qcow2", "path"), (1+random.IntN(3))*diskStep
		if format == "path" {
			g.attach(name, size)
		} else {
			g.add(name, format, size)
		}
	}
	return []func(){
		resize, resize, add, add, g.migrate,
		func() {
			if len(g.disks) == 1 {
				add()
			}
			remove()
		},
		func() {
			g.relocate(random.IntN(len(g.disks)), pick("fast", "slow", api.DefaultDirectory), pick("raw", "qcow2"))
		},
		func() { g.snapshot(toss()) },
		func() {
			if len(g.snapshots) == 0 {
				g.snapshot(toss())
			}
			g.restore(random.IntN(len(g.snapshots)))
		},
		func() {
			g.protect(pick(slices.DeleteFunc([]string{"none", "restart", "resume", "ft"}, func(level string) bool { return level == g.level })...))
		},
		func() { g.killAndRestartAgent(g.owner) },
		func() {
			if g.peerDown {
				g.regainPeer()
			} else {
				g.killAndRestartAgent(g.peer)
			}
		},
		func() {
			if !g.peerDown {
				g.losePeer(toss())
			}
		},
		func() {
			if g.running {
				g.stop()
			} else {
				g.start()
			}
		},
	}
}
