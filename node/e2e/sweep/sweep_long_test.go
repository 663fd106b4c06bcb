//go:build long

package sweep

import (
	"errors"
	"flag"
	"regexp"
	"testing"
)

var (
	onlyOperations = flag.String("sweep.operations", "", "sweep only where this regular expression matches HOSTS/OPERATION, such as ^2/migrate$")
	onlyCases      = flag.String("sweep.cases", "", "run only the cases whose names match this regular expression, such as /dead-.*commit")
	sampleSize     = flag.Int("sweep.sample", 0, "run only this many cases in a pair, and as many on three hosts")
	round          = flag.Int("sweep.round", 0, "run only the Nth fault of each point; the first round has every point")
	sampleSeed     = flag.Uint64("sweep.seed", 1, "decides the order of the cases, and thus the sample")
	replayed       = flag.String("sweep.replay", "2/migrate", "the case that TestReplay runs; HOSTS/OPERATION alone lists the points")
)

// attempts is how often a case runs before it counts as not having reached its point.
const attempts = 2

// TestSweep interrupts every operation at every point, in a pair with a witness and on three hosts.
func TestSweep(t *testing.T) {
	b := newBatch(t)
	wantsOperation, wantsCase := regexp.MustCompile(*onlyOperations), regexp.MustCompile(*onlyCases)
	total := 0
	for _, hosts := range []int{2, 3} {
		var counts, crashes []crash
		var jobs []job
		for _, op := range operationsOn(hosts) {
			if c := (crash{hosts: hosts, operation: op}); wantsOperation.MatchString(c.String()) {
				counts = append(counts, c)
				jobs = append(jobs, job{c.String(), c.replayCommand(), func(b *bench) ([]point, error) { return b.runCrash(t.Context(), c) }})
			}
		}
		b.run("runs without a fault", jobs)
		for _, c := range counts {
			points := b.results[c.String()].Points
			if len(points) == 0 || b.results[c.String()].Problem != "" { // its cases would all fail for the same reason
				continue
			}
			t.Logf("%s has %d points and %d cases", c, len(points), len(c.at(points)))
			crashes = append(crashes, c.at(points)...)
		}
		total += len(counts)
		jobs = nil
		sampled, rounds := 0, map[[2]string]int{}
		for _, c := range shuffled(crashes, *sampleSeed) {
			at := [2]string{c.operation.name, string(c.point)}
			if rounds[at]++; *round > 0 && rounds[at] != *round {
				continue
			}
			if !wantsCase.MatchString(c.String()) || *sampleSize > 0 && sampled == *sampleSize {
				continue
			}
			if sampled++; b.isInShare(c.String()) {
				jobs = append(jobs, job{c.String(), c.replayCommand(), func(b *bench) ([]point, error) { return nil, reach(t, b, c) }})
			}
		}
		b.run("cases", jobs)
	}
	if total == 0 {
		t.Errorf("-sweep.operations %s matches nothing", *onlyOperations)
	}
}

func reach(t *testing.T, b *bench, c crash) error {
	err := errMissed
	for i := 0; i < attempts && errors.Is(err, errMissed); i++ {
		_, err = b.runCrash(t.Context(), c)
	}
	return err
}

// TestReplay runs one case whatever the journal says, and prints its diary.
func TestReplay(t *testing.T) {
	c, err := parseCrash(*replayed)
	if err != nil {
		t.Fatal(err)
	}
	b := newBench(t)
	if err := reach(t, b, c); err != nil {
		t.Fatal(err)
	}
	b.site.note("done")
	for _, line := range b.site.diary {
		t.Log(line)
	}
}

// formerFailures are the cases that have shown a fault for which there is no cheaper test.
var formerFailures = []string{
	"2/disk-move-replica/dead-a/a:node:send:records.OpenReplicaRequest@b:1",
	"2/disk-move-replica/kill-b/b:node:remove:state/guests/_/replica:1",
	"2/clone-elsewhere/dead-b/b:node:commit:state.Guest.UpdateLocalStateIf:2",
	"2/clone-elsewhere/dead-b/b:node:commit:state.Guest.UpdateLocalStateIf:5",
	"2/disk-remove-stopped/cut-ab/b:node:sync:state/guests/_/disks/data.raw:1",
	"2/unprotect/cut-ab/tidied",
	"3/clone-elsewhere/dead-b/b:node:send:mirror.StreamFailure@a:1",
	"3/instant-restore-stopped/cut-a/a:node:commit:state.Guest.updateRecord:4",
}

func TestFormerFailures(t *testing.T) {
	b := newBench(t)
	for _, name := range formerFailures {
		c, err := parseCrash(name)
		if err == nil {
			err = reach(t, b, c)
		}
		if err != nil {
			t.Errorf("%v\nreplay: %s", err, c.replayCommand())
		}
	}
}
