//go:build long

package sweep

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"
)

var (
	labs      = flag.Int("sweep.labs", runtime.NumCPU(), "how many labs run at once")
	share     = flag.String("sweep.share", "1of1", "run only this share of the cases or seeds, such as 2of8")
	timeLimit = flag.Duration("sweep.for", 0, "begin nothing new after this time; a later run continues")
	continued = flag.String("sweep.journal", "", "keep the journal under this name, also if the code changes; what has failed runs again")
	began     = time.Now()
)

// result is a line of the journal.
type result struct {
	Name    string
	Problem string  `json:",omitempty"`
	Missed  bool    `json:",omitempty"`
	Points  []point `json:",omitempty"`
	Seconds float64
}

// job is a scenario with a name under which its result is recorded.
type job struct {
	name, replay string
	run          func(*bench) ([]point, error)
}

// batch runs jobs in several labs, and records their results in a journal. The journal belongs to the test binary,
// and therefore to the code of both the product and the tests.
type batch struct {
	t       *testing.T
	benches []*bench

	mu      sync.Mutex
	journal *os.File
	results map[string]result
}

func newBatch(t *testing.T) *batch {
	program, err := os.ReadFile("/proc/self/exe")
	if err := errors.Join(err, os.MkdirAll(*stateDir, 0o755)); err != nil {
		t.Fatal(err)
	}
	b := &batch{t: t, results: map[string]result{}}
	path := filepath.Join(*stateDir, cmp.Or(*continued, fmt.Sprintf("%.6x", sha256.Sum256(program)))+".jsonl")
	if b.journal, err = os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.journal.Close() })
	lines, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(lines)) {
		if r := (result{}); json.Unmarshal([]byte(line), &r) == nil && b.results[r.Name].Name == "" && (*continued == "" || r.Problem == "") {
			b.results[r.Name] = r // a line may have been cut off
		}
	}
	t.Logf("the journal %s has %d results", path, len(b.results))
	for range *labs {
		b.benches = append(b.benches, newBench(t))
	}
	return b
}

// isInShare reports whether a job belongs to the share that this process runs.
func (b *batch) isInShare(name string) bool {
	var index, count uint64
	if _, err := fmt.Sscanf(*share, "%dof%d", &index, &count); err != nil || index < 1 || index > count {
		b.t.Fatalf("-sweep.share %s: write it like 2of8", *share)
	}
	return hashOf(name, 0)%count == index-1
}

// run runs the jobs that have no result yet. It fails the test for each job that has failed, now or earlier.
func (b *batch) run(what string, jobs []job) {
	queue := make(chan job, len(jobs))
	for _, j := range jobs {
		if r, isDone := b.results[j.name]; isDone {
			b.report(j, r)
		} else {
			queue <- j
		}
	}
	close(queue)
	var workers sync.WaitGroup
	for _, bench := range b.benches {
		workers.Go(func() {
			for j := range queue {
				if *timeLimit == 0 || time.Since(began) < *timeLimit {
					b.runJob(bench, j)
				}
			}
		})
	}
	workers.Wait()
	b.summarize(what, jobs)
}

func (b *batch) runJob(bench *bench, j job) {
	start := time.Now()
	points, err := j.run(bench)
	r := result{Name: j.name, Points: points, Missed: errors.Is(err, errMissed), Seconds: time.Since(start).Round(time.Second / 10).Seconds()}
	if err != nil && !r.Missed {
		r.Problem = err.Error()
	}
	b.report(j, r)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.results[j.name] = r
	if err := json.NewEncoder(b.journal).Encode(r); err != nil {
		b.t.Error(err)
	}
}

func (b *batch) report(j job, r result) {
	if r.Problem != "" {
		b.t.Errorf("%s\nreplay: %s", r.Problem, j.replay)
	}
}

func (b *batch) summarize(what string, jobs []job) {
	var passed, failed, missed, pending int
	for _, j := range jobs {
		switch r, isDone := b.results[j.name]; {
		case !isDone:
			pending++
		case r.Missed:
			missed++
		case r.Problem != "":
			failed++
		default:
			passed++
		}
	}
	b.t.Logf("%d %s: %d passed, %d failed, %d did not reach their point", len(jobs), what, passed, failed, missed)
	if pending > 0 {
		b.t.Errorf("%d %s have not run yet; repeat the command to continue", pending, what)
	}
}
