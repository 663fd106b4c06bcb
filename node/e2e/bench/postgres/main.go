package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
	"vmctl/node/e2e/lab/postgres"
)

var (
	rounds        = flag.Int("rounds", 10, "power cuts with resume and ft (a quarter as many with restart); 0 with -append only regenerates the report")
	level         = flag.String("level", "", "measure only this protection level")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	out           = flag.String("out", "docs/benchmarks/postgres", "path of the report, without .md")
)

var (
	levels         = []string{"none", "restart", "resume", "ft"}
	cutLevels      = []string{"resume", "ft", "restart"}
	pgbenchClients = []int{4, 32}
)

// server has 13 million accounts in 1.9 GiB.
var server = postgres.Server{Scale: 130, DiskMiB: 3 << 10, Settings: []string{"shared_buffers=512MB", "max_wal_size=256MB"}}

func main() {
	flag.Parse()
	samples.RunMain("bench-postgres", run)
}

func run(ctx context.Context) error {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "vmctl-postgres-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, filepath.Join(root, "dist"))
	if err != nil {
		return err
	}
	if files, err = server.BootFiles(ctx, root, dir, files); err != nil {
		return err
	}
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		if *rounds == 0 {
			return nil
		}
		p, err := newPair(ctx, binary, files)
		if err != nil {
			return err
		}
		return errors.Join(measure(ctx, p, samplesPath), p.lab.Close())
	}, report)
}

// measure runs one guest through all protection levels. The power cuts at level restart come last,
// because a reboot empties the guest's page cache.
func measure(ctx context.Context, p *pair, samplesPath string) error {
	for _, l := range levels {
		for _, n := range pgbenchClients {
			if *level != "" && *level != l {
				continue
			}
			s, err := p.throughput(ctx, l, n)
			if err == nil {
				fmt.Printf("%s, %d clients: %.1f transactions a second\n", l, n, s.TPS)
				err = samples.AppendToFile(samplesPath, s)
			}
			if err != nil {
				return fmt.Errorf("throughput with --protection %s: %w", l, err)
			}
		}
	}
	for _, l := range cutLevels {
		if *level != "" && *level != l {
			continue
		}
		if err := measurePowerCuts(ctx, p, l, samplesPath); err != nil {
			return fmt.Errorf("with --protection %s: %w", l, err)
		}
	}
	return nil
}

func measurePowerCuts(ctx context.Context, p *pair, level, samplesPath string) error {
	if err := p.protect(ctx, level); err != nil {
		return err
	}
	n := *rounds
	if level == "restart" {
		n = (n + 3) / 4
	}
	for round := range n {
		s, err := p.measurePowerCut(ctx)
		if err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
		if err := samples.AppendToFile(samplesPath, s); err != nil {
			return err
		}
		fmt.Printf("%s, round %d: down %.1f s, %d connections reset, the last after %.1f s, the others committed within %.1f s, %d rows locked, %d of %d commits lost, up to %.2f s before the cut\n",
			level, round, s.Away, s.Ended, s.Hang, s.Commit, s.Locked, s.Lost, s.Commits, s.Since)
	}
	return nil
}
