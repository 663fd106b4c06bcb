package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
)

var (
	sizes         = flag.String("gib", "2,20", "GiB of data on the guest's disk")
	versions      = flag.String("versions", release+","+current, "versions to measure")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	out           = flag.String("out", "bench/resync", "path of the report, without .md")
)

const release, current = "release", "current"

// Sample is the measurement of the resync after one event.
type Sample struct {
	Version, Event string
	GiB            int
	Seconds        float64
	Read, Sent     int64
}

func main() {
	flag.Parse()
	samples.Main("bench-resync", run)
}

func run(ctx context.Context) error {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	binaries := map[string]string{}
	if binaries[current], err = lab.BuildBinary(ctx, root, filepath.Join(root, "dist")); err != nil {
		return err
	}
	if binaries[release], err = lab.LatestRelease.Binary(ctx, root); err != nil {
		return err
	}
	return samples.Measure(*out, *appendSamples, func(samplesPath string) error {
		for size := range strings.SplitSeq(*sizes, ",") {
			gib, err := strconv.Atoi(size)
			if err != nil {
				return fmt.Errorf("read -gib: %w", err)
			}
			for version := range strings.SplitSeq(*versions, ",") {
				if err := measure(ctx, binaries[version], Sample{Version: version, GiB: gib}, samplesPath); err != nil {
					return fmt.Errorf("%s with %d GiB: %w", version, gib, err)
				}
			}
		}
		return nil
	}, report)
}

func measure(ctx context.Context, binary string, sample Sample, samplesPath string) (err error) {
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
		sample.Event = e.name
		if err := p.measure(ctx, e, &sample); err != nil {
			return fmt.Errorf("%s: %w", e.name, err)
		}
		fmt.Fprintf(os.Stderr, "%+v\n", sample)
		if err := samples.Append(samplesPath, sample); err != nil {
			return err
		}
	}
	return nil
}

func report(all []Sample) string {
	column := func(s Sample) string { return fmt.Sprintf("%s, %d GiB", s.Version, s.GiB) }
	var columns []string
	for _, s := range all {
		if !slices.Contains(columns, column(s)) {
			columns = append(columns, column(s))
		}
	}
	var page strings.Builder
	fmt.Fprintf(&page, `# Resync

`+"`make bench-resync`"+` writes this page. A guest with protection `+"`restart`"+` has a disk full of random data, and writes 290 blocks
of 4 KiB a second to %d MiB of it. Both images are dropped from the page cache before each event. A cell has the seconds from the
moment when both agents and the guest run until the replica is complete, the MiB that both hosts have read from files and sockets,
and the MiB that the resync has sent. Each event is measured once. The release is 74ae0454.

| event | %s |
|---|%s
`, writtenBytes>>20, strings.Join(columns, " | "), strings.Repeat("---|", len(columns)))
	for _, e := range events {
		cells := make([]string, len(columns))
		for _, s := range all {
			if s.Event == e.name {
				cells[slices.Index(columns, column(s))] = fmt.Sprintf("%.1f s, %d, %d", s.Seconds, s.Read>>20, s.Sent>>20)
			}
		}
		fmt.Fprintf(&page, "| %s | %s |\n", e.name, strings.Join(cells, " | "))
	}
	return page.String()
}
