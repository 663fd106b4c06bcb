package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
	"vmctl/node/e2e/lab"
)

var (
	rounds          = flag.Int("rounds", 2, "number of measurements per protection setting; the settings alternate")
	requestDuration = flag.Duration("span", 3*time.Second, "how long to send requests in each measurement")
	onlyPattern     = flag.String("only", "", "measure only guests whose description, such as \"1 CPU, 0 MB/s\", matches this regexp")
	appendSamples   = flag.Bool("append", false, "keep the existing samples")
	out             = flag.String("out", "docs/benchmarks/held", "path of the report, without .md")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-ft", run)
}

// protection is a protection level with its --latency and --max-slowdown settings.
type protection struct{ Level, Latency, Slowdown string }

var protections = []protection{{"none", "", ""}, {"resume", "", ""}, {"ft", "100ms", ""}, {"ft", "50ms", ""}, {"ft", "20ms", ""}, {"ft", "20ms", "75"}}

func (w protection) String() string {
	if w.Slowdown != "" {
		return fmt.Sprintf("%s %s, %s %%", w.Level, w.Latency, w.Slowdown)
	}
	return strings.TrimSpace(w.Level + " " + w.Latency)
}

// guestConfig describes a guest: its number of vCPUs, its dirty rate in MB/s and its RAM in MiB.
type guestConfig struct{ CPUs, Load, RAM int }

const smallRAM, largeRAM = 128, 4096

var guestConfigs = []guestConfig{{1, 0, smallRAM}, {1, 0, largeRAM}, {1, 2, smallRAM}, {1, 50, smallRAM}, {2, 0, smallRAM}, {2, 2, smallRAM}, {2, 50, smallRAM}}

func (k guestConfig) String() string {
	return fmt.Sprintf("%d CPU, %d MB/s, %d MiB", k.CPUs, k.Load, k.RAM)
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
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error {
		for _, k := range guestConfigs {
			if !filter.MatchString(k.String()) {
				continue
			}
			if err := measure(ctx, binary, files, k, samplesPath); err != nil {
				return fmt.Errorf("%v: %w", k, err)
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
	p, err := newPair(ctx, binary, files, k)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.lab.Close()) }()
	for round := range *rounds {
		for i := range protections {
			w := protections[(i+round)%len(protections)] // rotate the order to avoid bias
			s, err := p.measureWith(ctx, w)
			if err != nil {
				return fmt.Errorf("round %d, %v: %w\n%s\n%s", round, w, err, p.lab.A.SerialLogTail(p.uuid), lab.TailFile(p.lab.A.AgentLogPath(), 10))
			}
			s.guestConfig = k
			if err := samples.AppendToFile(samplesPath, s); err != nil {
				return err
			}
			fmt.Printf("%v, round %d, %v: latency %.1f ms (p99 %.1f), %.0f requests/s, %.1f MB/s out, %.1f in, agent %.0f %%, link %.1f MB/s, %v\n",
				k, round, w, s.Median, s.P99, s.Rate, s.Bulk, s.In, 100*s.CPU, s.Link, s.Steps)
		}
	}
	return nil
}
