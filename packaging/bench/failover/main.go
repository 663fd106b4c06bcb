package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/bench/pacemaker"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	rounds        = flag.Int("rounds", 20, "number of rounds; a round is two power cuts with vmctl and one with Pacemaker")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	vmctlOnly     = flag.Bool("alone", false, "measure vmctl only")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-failover", run)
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
	var tree, versions string
	if !*vmctlOnly {
		if tree, err = pacemaker.BuildRootFS(ctx, filepath.Join(root, ".cache", "pacemaker")); err != nil {
			return err
		}
		if versions, err = pacemaker.PackageVersions(ctx, tree); err != nil {
			return err
		}
	}
	return samples.MeasureAndReport(filepath.Join(root, "docs", "benchmarks", "failover"), *appendSamples,
		func(samplesPath string) error { return measure(ctx, binary, tree, files, samplesPath) },
		func(all []failoverSample) string { return report(all, versions) })
}

// measure runs rounds until there are enough samples or the time budget is spent. vmctl and
// Pacemaker alternate, so that background load on the machine affects both.
func measure(ctx context.Context, binary, tree string, files lab.GuestBootFiles, samplesPath string) (err error) {
	began := time.Now()
	done, err := samples.ReadFile[failoverSample](samplesPath)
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
	o, err := newVmctlCluster(ctx, binary, files)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, o.close()) }()
	turns := []func(context.Context) (failoverSample, error){o.round, o.round}
	if !*vmctlOnly {
		t, err := newPacemakerCluster(ctx, tree, files, countSamples(done, pacemakerDefault) > countSamples(done, pacemakerTuned))
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, t.close()) }()
		turns = append(turns, t.round)
	}
	for ; round < *rounds && time.Since(began) < *timeBudget; round++ {
		for _, turn := range turns {
			s, err := turn(ctx)
			if err != nil {
				return err
			}
			s.Run, s.Round = began.UTC().Format(time.RFC3339), round
			if err := samples.AppendToFile(samplesPath, s); err != nil {
				return err
			}
			fmt.Printf("round %d: %s, power cut on %s: answers after %.2f s, %.2f s of work lost\n", round, s.Of, s.From, s.Answer, s.Lost)
		}
	}
	return nil
}

func countSamples(list []failoverSample, of string) (n int) {
	for _, s := range list {
		if s.Of == of {
			n++
		}
	}
	return n
}
