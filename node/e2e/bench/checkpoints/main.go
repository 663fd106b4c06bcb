package main

import (
	"context"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"time"

	"vmctl/node/e2e/bench/samples"
)

var (
	parts         = flag.String("parts", "sizes,pauses,many", "what to measure")
	onlySizes     = flag.String("sizes", "", "measure only the guests with so many MiB of RAM, separated by commas")
	rounds        = flag.Int("rounds", 4, "rounds of checkpoints and savevm at every rate")
	timeBudget    = flag.Duration("for", time.Hour, "begin no round after so long; -append goes on later")
	appendSamples = flag.Bool("append", false, "keep the samples that are there")
	roundDuration = flag.Duration("time", 8*time.Second, "how long checkpoints are watched in a round")
	manyDuration  = flag.Duration("watch", time.Minute, "how long the eight guests are watched")
	busyGuests    = flag.Bool("busy", false, "the eight guests work, instead of being quiet")
	out           = flag.String("out", "bench/checkpoints", "the page's file, without .md")
)

func main() {
	flag.Parse()
	samples.Main("bench-checkpoints", run)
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
	return samples.Measure(*out, *appendSamples, func(samplesPath string) error {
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
func (b *bench) record(s Sample) error {
	s.Run, s.Time = b.began.UTC().Format(time.RFC3339), time.Now()
	return samples.Append(b.samplesPath, s)
}

// path returns the path of a file in the invocation's temporary directory.
func (b *bench) path(name string) string { return filepath.Join(b.workDir, name) }
