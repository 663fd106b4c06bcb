package main

import (
	"context"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/bench/samples"
)

var (
	parts         = flag.String("parts", "sizes,pauses,many", "comma-separated parts to measure")
	onlySizes     = flag.String("sizes", "", "measure only the guests with these RAM sizes (MiB, comma-separated)")
	rounds        = flag.Int("rounds", 4, "rounds of checkpoints and savevm at each dirty rate")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	roundDuration = flag.Duration("time", 8*time.Second, "how long to observe checkpoints in each round")
	manyDuration  = flag.Duration("watch", time.Minute, "how long to observe the eight guests")
	busyGuests    = flag.Bool("busy", false, "run a workload in the eight guests instead of leaving them idle")
	out           = flag.String("out", "docs/benchmarks/checkpoints", "path of the report, without .md")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-checkpoints", run)
}

func run(ctx context.Context) (err error) {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "bench-checkpoints-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		return measure(ctx, &bench{root: root, workDir: work, samplesPath: samplesPath, began: time.Now()})
	}, report)
}

// bench holds the state of one invocation.
type bench struct {
	root, workDir string
	samplesPath   string // the JSON Lines file of samples
	began         time.Time
}

// record timestamps a sample and appends it to the samples file.
func (b *bench) record(s checkpointSample) error {
	s.Run, s.Time = b.began.UTC().Format(time.RFC3339), time.Now()
	return samples.AppendToFile(b.samplesPath, s)
}

// path returns the path of a file in the invocation's temporary directory.
func (b *bench) path(name string) string { return filepath.Join(b.workDir, name) }
