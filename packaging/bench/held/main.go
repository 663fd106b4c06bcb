package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	rounds          = flag.Int("rounds", 2, "number of measurements per protection setting; the settings alternate")
	requestDuration = flag.Duration("span", 3*time.Second, "how long to send requests in each measurement")
	onlyPattern     = flag.String("only", "", "measure only the parts whose description, such as \"today, 1 CPU, 0 MB/s, 4096 MiB\", \"power cuts\" or \"four guests\", matches this regexp")
	cuts            = flag.Int("cuts", 20, "power cuts of each host with fast failover; the release gets a tenth as many")
	appendSamples   = flag.Bool("append", false, "keep the existing samples")
	out             = flag.String("out", "docs/benchmarks/held", "path of the report, without .md")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-ft", run)
}

var levels = []string{"none", "resume", "ft"}

// today names the version that is built from the working tree.
const today, release = "today", string(lab.LatestRelease)

// guestConfig describes a guest: the vmctl that runs it, its number of vCPUs, its dirty rate in MB/s and its RAM in MiB.
type guestConfig struct {
	Version         string
	CPUs, Load, RAM int
}

const smallRAM, largeRAM = 128, 4096

var guestConfigs = []guestConfig{{release, 1, 0, largeRAM}, {today, 1, 0, largeRAM}, {today, 2, 0, smallRAM}, {today, 1, 50, smallRAM}}

func (k guestConfig) String() string {
	return fmt.Sprintf("%s, %d CPU, %d MB/s, %d MiB", k.Version, k.CPUs, k.Load, k.RAM)
}

// links returns the speeds of the owner's link to measure, in Mbit/s. 0 stands for no limit.
func (k guestConfig) links() []int {
	if k.RAM == largeRAM {
		return []int{0, 1000}
	}
	return []int{0}
}

func run(ctx context.Context) error {
	filter, err := regexp.Compile(*onlyPattern)
	if err != nil {
		return err
	}
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, filepath.Join(root, "dist"))
	if err != nil {
		return err
	}
	released, err := lab.LatestRelease.BuildVmctl(ctx, root)
	if err != nil {
		return err
	}
	binaries := map[string]string{today: binary, release: released}
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		for _, k := range guestConfigs {
			if !filter.MatchString(k.String()) {
				continue
			}
			if err := measure(ctx, binaries[k.Version], files, k, samplesPath); err != nil {
				return fmt.Errorf("%v: %w", k, err)
			}
		}
		for _, version := range []string{release, today} {
			if !filter.MatchString("power cuts, "+version) || *rounds == 0 {
				continue
			}
			if err := measureSilences(ctx, binaries[version], version, files, samplesPath); err != nil {
				return fmt.Errorf("power cuts, %s: %w", version, err)
			}
		}
		for name, part := range map[string]func(context.Context, string, lab.GuestBootFiles, string) error{fourGuestsPart: measureNeighbours, allQuiet: measureFourLarge} {
			if !filter.MatchString(name) || *rounds == 0 {
				continue
			}
			if err := part(ctx, binary, files, samplesPath); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		return nil
	}, report)
}

func measure(ctx context.Context, binary string, files lab.GuestBootFiles, k guestConfig, samplesPath string) (err error) {
	if *rounds == 0 {
		return nil
	}
	p, err := newPair(ctx, binary, files, k, k.RAM == largeRAM)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.lab.Close()) }()
	for _, link := range k.links() {
		if link > 0 {
			if err := p.lab.A.LimitBandwidth(ctx, link*1e6); err != nil {
				return err
			}
		}
		for i := range *rounds * len(levels) {
			level := levels[(i+2-i/len(levels)%len(levels))%len(levels)] // rotate the order to avoid bias
			s, err := p.measureWith(ctx, level)
			if err != nil {
				return fmt.Errorf("%s: %w\n%s\n%s", level, err, p.lab.A.SerialLogTail(p.uuid), lab.TailFile(p.lab.A.AgentLogPath(), 10))
			}
			s.guestConfig, s.LinkLimit = k, link
			if err := samples.AppendToFile(samplesPath, s); err != nil {
				return err
			}
			fmt.Printf("%v, link %d, %s: latency %.1f ms (p99 %.1f), %.0f requests/s from %d clients, %.1f MB/s out, %.1f in, agent %.0f %%, link %.1f MB/s, idle pause %.1f ms, %v\n",
				k, link, level, s.Median, s.P99, s.Rate, manyClients, s.Bulk, s.In, 100*s.CPU, s.Link, s.IdlePause, s.Steps)
		}
	}
	return nil
}
