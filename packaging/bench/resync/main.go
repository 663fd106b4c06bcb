package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	sizes         = flag.String("gib", "2,20", "GiB of data on the guest's disk")
	versions      = flag.String("versions", release+","+current, "versions to measure")
	onlyEvents    = flag.String("events", "", "measure only these events (a regular expression)")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	out           = flag.String("out", "docs/benchmarks/resync", "path of the report, without .md")
)

const release, current = "release", "current"

// resyncSample is the measurement of the resync after one interruption of replication, such as a
// reboot.
type resyncSample struct {
	Version, Event string
	GiB            int
	Seconds        float64
	Read, Sent     int64
}

func main() {
	flag.Parse()
	samples.RunMain("bench-resync", run)
}

func run(ctx context.Context) error {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	binaries := map[string]string{}
	if binaries[current], err = lab.BuildVmctl(ctx, root, filepath.Join(root, "dist")); err != nil {
		return err
	}
	if binaries[release], err = lab.SecondRelease.BuildVmctl(ctx, root); err != nil {
		return err
	}
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		for size := range strings.SplitSeq(*sizes, ",") {
			gib, err := strconv.Atoi(size)
			if err != nil {
				return fmt.Errorf("read -gib: %w", err)
			}
			for version := range strings.SplitSeq(*versions, ",") {
				if err := measure(ctx, binaries[version], resyncSample{Version: version, GiB: gib}, samplesPath); err != nil {
					return fmt.Errorf("%s with %d GiB: %w", version, gib, err)
				}
			}
		}
		return nil
	}, report)
}

func measure(ctx context.Context, binary string, sample resyncSample, samplesPath string) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	p := &pair{Lab: l}
	if err := p.create(ctx, int64(sample.GiB)<<30); err != nil {
		return err
	}
	for _, e := range events {
		if wanted, err := regexp.MatchString(*onlyEvents, e.name); err != nil {
			return fmt.Errorf("read -events: %w", err)
		} else if !wanted {
			continue
		}
		sample.Event = e.name
		if err := p.measure(ctx, e, &sample); err != nil {
			return fmt.Errorf("%s: %w", e.name, err)
		}
		fmt.Fprintf(os.Stderr, "%+v\n", sample)
		if err := samples.AppendToFile(samplesPath, sample); err != nil {
			return err
		}
	}
	return nil
}

// report renders the samples as a Markdown page.
func report(all []resyncSample) string {
	var page strings.Builder
	fmt.Fprintf(&page, `# Resync

This page shows how long a guest is unprotected after an event, and how much I/O the resync needs. The guest has protection restart and a disk
full of random data, and writes 290 blocks of 4 KiB per second to %d MiB of that disk. Both images are dropped from the page cache before each
event. The time runs from when both agents and the guest are running until the replica is in sync. *Read* counts what both hosts read from
files and sockets. Each event is measured once. The version *release* is 74ae0454. Command: `+"`make bench-resync`"+`.

| event | version | data, GiB | time until in sync, s | read, MiB | sent, MiB |
|---|---|---|---|---|---|
`, writtenBytes>>20)
	for _, e := range events {
		for _, s := range all {
			if s.Event == e.name {
				fmt.Fprintf(&page, "| %s | %s | %d | %.1f | %d | %d |\n", e.name, s.Version, s.GiB, s.Seconds, s.Read>>20, s.Sent>>20)
			}
		}
	}
	return page.String()
}
