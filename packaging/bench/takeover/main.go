package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	rounds        = flag.Int("rounds", 30, "number of rounds; a round is one power cut with a standby and one without")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	out           = flag.String("out", "docs/benchmarks/takeover", "path of the report, without .md")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-takeover", run)
}

func run(ctx context.Context) error {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, filepath.Join(root, "dist"))
	if err != nil {
		return err
	}
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error { return measure(ctx, binary, files, samplesPath) }, report)
}

// measure runs rounds until there are enough samples or the time budget is spent.
func measure(ctx context.Context, binary string, files lab.GuestBootFiles, samplesPath string) (err error) {
	began := time.Now()
	done, err := samples.ReadFile[takeoverSample](samplesPath)
	if err != nil {
		return err
	}
	round := 0
	if n := len(done); n > 0 {
		round = done[n-1].Round + 1
	}
	if round >= *rounds {
		return nil // only regenerate the report
	}
	p, err := newPair(ctx, binary, files)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.lab.Close()) }()
	for ; round < *rounds && time.Since(began) < *timeBudget; round++ {
		for _, standby := range []bool{round%2 == 0, round%2 != 0} { // alternate the order to avoid bias
			s, err := p.measurePowerCut(ctx, standby)
			if err != nil {
				return fmt.Errorf("round %d, standby %t: %w", round, standby, err)
			}
			s.Run, s.Round = began.UTC().Format(time.RFC3339), round
			if err := samples.AppendToFile(samplesPath, s); err != nil {
				return err
			}
			fmt.Printf("round %d, standby %t: running after %.0f ms, first output after %.0f ms\n", s.Round, s.Standby, s.Running, s.Output)
		}
	}
	return nil
}
