package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

var (
	rounds        = flag.Int("rounds", 20, "power cuts with ft; there are half as many partitions, and a quarter as many power cuts with resume and restart")
	onlyVersion   = flag.String("version", "", "measure only this vmctl: "+today+" or "+release+"; any other value with -append only regenerates the report")
	level         = flag.String("level", "", "measure only this protection level")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	out           = flag.String("out", "docs/benchmarks/postgres", "path of the report, without .md")
)

// today names the version that is built from the working tree.
const today, release = "today", string(lab.LatestRelease)

var (
	versions       = []string{release, today}
	links          = []int{0, 1000} // limit of the owner's link in Mbit/s, if any
	levels         = []string{"none", "restart", "resume", "ft"}
	faults         = []fault{{"resume", false}, {"ft", false}, {"ft", true}, {"restart", false}}
	pgbenchClients = []int{4, 32}
)

// fault is a power cut of the owner of a guest with this protection level, or a partition that leaves it only its clients.
type fault struct {
	level     string
	partition bool
}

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
	released, err := lab.LatestRelease.BuildVmctl(ctx, root)
	if err != nil {
		return err
	}
	binaries := map[string]string{today: binary, release: released}
	files.Initrd = files.GuestAgentInitrd
	if files, err = server.BootFiles(ctx, root, dir, files); err != nil {
		return err
	}
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		for _, version := range versions {
			if *onlyVersion != "" && *onlyVersion != version {
				continue
			}
			p, err := newPair(ctx, binaries[version], files)
			if err != nil {
				return err
			}
			if err = measureThroughput(ctx, p, version, samplesPath); err == nil && version == today {
				err = measureFaults(ctx, p, samplesPath)
			}
			if err = errors.Join(err, p.lab.Close()); err != nil {
				return fmt.Errorf("%s: %w", version, err)
			}
		}
		return nil
	}, report)
}

// measureThroughput runs one guest through the protection levels, on each link.
func measureThroughput(ctx context.Context, p *pair, version, samplesPath string) error {
	for _, l := range levels {
		if *level != "" && *level != l && l != "none" {
			continue
		}
		if err := p.protect(ctx, l); err != nil {
			return err
		}
		for _, link := range links {
			if link > 0 {
				if err := p.owner.LimitBandwidth(ctx, link*1e6); err != nil {
					return err
				}
			}
			for _, n := range pgbenchClients {
				s, err := p.throughput(ctx, n)
				if s.Version, s.Link = version, link; err == nil {
					fmt.Printf("%s, %s, %s, %d clients: %.1f transactions a second\n", version, l, samples.LinkName(link), n, s.TPS)
					err = samples.AppendToFile(samplesPath, s)
				}
				if err != nil {
					return fmt.Errorf("throughput with --protection %s: %w", l, err)
				}
			}
		}
		if err := p.owner.RemoveBandwidthLimit(ctx); err != nil {
			return err
		}
	}
	return nil
}

// measureFaults takes the level restart last, because a reboot empties the guest's page cache.
func measureFaults(ctx context.Context, p *pair, samplesPath string) error {
	for _, f := range faults {
		if *level != "" && *level != f.level || *rounds == 0 {
			continue
		}
		if err := measureFault(ctx, p, f, samplesPath); err != nil {
			return fmt.Errorf("with --protection %s: %w", f.level, err)
		}
	}
	return nil
}

func measureFault(ctx context.Context, p *pair, f fault, samplesPath string) error {
	level, n, flags := f.level, (*rounds+3)/4, []string(nil)
	if level == "ft" {
		if n, flags = *rounds, []string{"--fast-failover"}; f.partition {
			n = (n + 1) / 2
		}
	}
	if err := p.protect(ctx, level, flags...); err != nil {
		return err
	}
	for round := range n {
		s, err := p.measureFailover(ctx, f.partition)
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
