//go:build long

package e2e

import (
	"flag"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
	"vmctl/store/seedtest"
)

var (
	snapshotSteps = flag.Int("snapshot.steps", 10, "take, restore and remove snapshots at random so many times")
	snapshotSeed  = flag.Uint64("snapshot.seed", 0, "of the random steps; 0: VMCTL_TEST_SEED")
)

// knownSnapshot is a snapshot with the boot token and the minimum counter of the guest in it.
type was struct {
	api.Snapshot
	token   string
	counter uint64
}

// TestSnapshotsAtRandom takes, restores and removes snapshots in random order, with agent kills and
// power cuts in between. Each restore must reproduce the guest's state at the time of the snapshot.
func TestSnapshotsAtRandom(t *testing.T) {
	seed := *snapshotSeed
	if seed == 0 {
		seed = seedtest.Seed()
	}
	t.Logf("-snapshot.seed %d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	protection := []string{"none", "resume"}[random.IntN(2)]
	b := newBench(t, "--protection", protection, "--disk", "16M")
	kept := map[string]was{}
	cli := func(args ...string) {
		t.Helper()
		_, err := b.A.CLI(t.Context(), args...)
		b.must(err)
	}
	take := func(args ...string) {
		t.Helper()
		proof := b.heardSince(time.Now()) // the last record may be from the previous boot
		s, counter := b.snapshotOf(b.A, args...)
		kept[s.Name] = was{s, proof.Token, counter}
	}
	take("first")
	for step := range *snapshotSteps {
		var names []string
		for name := range kept {
			names = append(names, name)
		}
		slices.Sort(names) // makes the steps reproducible from the seed
		one := kept[names[random.IntN(len(names))]]
		began, what := time.Now(), ""
		switch pick := random.IntN(10); {
		case pick < 2:
			what = "take"
			take()
		case pick < 3:
			what = "take the disks"
			take("--no-memory")
		case pick < 4 && len(kept) > 1:
			what = "remove " + one.Name
			cli("snapshot", "rm", lab.GuestName, one.Name)
			delete(kept, one.Name)
		case pick < 5:
			what = "kill the agent"
			b.must(b.A.KillAgent())
			b.must(b.A.StartAgent(t.Context()))
		case pick < 6 && protection == "none": // a protected guest would fail over
			what = "cut the power"
			b.must(b.A.PowerCut(t.Context()))
			b.must(b.A.PowerOn(t.Context()))
		default:
			what = "restore " + one.Name
			b.recorder.MayRewind()
			cli("snapshot", "restore", lab.GuestName, one.Name, "--discard-current")
			proof := b.heardSince(time.Now())
			least, most := one.counter, one.counter+uint64(time.Since(began).Seconds()*lab.Rate)+5
			if one.Memory && (proof.Token != one.token || proof.Counter < least || proof.Counter > most) {
				t.Errorf("%s: the guest is at %+v, the snapshot has %s at %d", what, proof, one.token, one.counter)
			}
			if !one.Memory && proof.Token == one.token {
				t.Errorf("%s: the guest has not booted: %+v", what, proof)
			}
		}
		_, err := b.WaitAnswer(t.Context(), time.Minute)
		b.must(err)
		found, err := b.A.VerifyRunning(t.Context(), b.vm.UUID)
		b.must(err)
		t.Logf("%d: %s, %v: %s", step, what, time.Since(began).Round(10*time.Millisecond), found)
	}
	out, err := b.A.CLI(t.Context(), "snapshot", "verify", lab.GuestName)
	b.must(err)
	if whole := strings.Count(out, ": whole\n"); whole != len(kept) {
		t.Errorf("%d of %d snapshots are whole: %s", whole, len(kept), out)
	}
}
