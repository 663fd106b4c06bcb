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
	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

var (
	snapshotSteps = flag.Int("snapshot.steps", 10, "take, restore and remove snapshots at random so many times")
	snapshotSeed  = flag.Uint64("snapshot.seed", 0, "of the random steps; 0: VMCTL_TEST_SEED")
)

// knownSnapshot is a snapshot with what a restore must reproduce: the token that identifies the
// guest's boot, and a lower bound for the guest's step counter.
type knownSnapshot struct {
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
	b := newTestbed(t, "--protection", protection, "--disk", "16M")
	snapshots := map[string]knownSnapshot{}
	cli := func(args ...string) {
		t.Helper()
		_, err := b.A.RunVmctl(t.Context(), args...)
		b.must(err)
	}
	take := func(args ...string) {
		t.Helper()
		status := b.waitForRecordAfter(time.Now()) // the latest status record may be from the previous boot
		s, counter := b.takeSnapshot(b.A, args...)
		snapshots[s.Name] = knownSnapshot{s, status.Token, counter}
	}
	take("first")
	for step := range *snapshotSteps {
		var names []string
		for name := range snapshots {
			names = append(names, name)
		}
		slices.Sort(names) // makes the steps reproducible from the seed
		chosen := snapshots[names[random.IntN(len(names))]]
		began, what := time.Now(), ""
		switch pick := random.IntN(10); {
		case pick < 2:
			what = "take"
			take()
		case pick < 3:
			what = "take the disks"
			take("--no-memory")
		case pick < 4 && len(snapshots) > 1:
			what = "remove " + chosen.Name
			cli("snapshot", "rm", lab.GuestName, chosen.Name)
			delete(snapshots, chosen.Name)
		case pick < 5:
			what = "kill the agent"
			b.must(b.A.KillAgent())
			b.must(b.A.StartAgent(t.Context()))
		case pick < 6 && protection == "none": // a protected guest would fail over
			what = "cut the power"
			b.must(b.A.PowerCut(t.Context()))
			b.must(b.A.PowerOn(t.Context()))
		default:
			what = "restore " + chosen.Name
			b.recorder.ExpectSnapshotRestore()
			cli("snapshot", "restore", lab.GuestName, chosen.Name, "--discard-current")
			status := b.waitForRecordAfter(time.Now())
			minCounter, maxCounter := chosen.counter, chosen.counter+uint64(time.Since(began).Seconds()*lab.WorkloadStepsPerSecond)+5
			if chosen.Memory && (status.Token != chosen.token || status.Counter < minCounter || status.Counter > maxCounter) {
				t.Errorf("%s: the guest is at %+v, the snapshot has %s at %d", what, status, chosen.token, chosen.counter)
			}
			if !chosen.Memory && status.Token == chosen.token {
				t.Errorf("%s: the guest has not booted: %+v", what, status)
			}
		}
		_, err := b.WaitForGuestResponse(t.Context(), time.Minute)
		b.must(err)
		found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
		b.must(err)
		t.Logf("%d: %s, %v: %s", step, what, time.Since(began).Round(10*time.Millisecond), found)
	}
	out, err := b.A.RunVmctl(t.Context(), "snapshot", "verify", lab.GuestName)
	b.must(err)
	if intact := strings.Count(out, ": intact\n"); intact != len(snapshots) {
		t.Errorf("%d of %d snapshots are intact: %s", intact, len(snapshots), out)
	}
}
