package engine

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// Flags are the benchmark's flags.
var Flags = flag.NewFlagSet("engine", flag.ExitOnError)

var (
	out       = testbed.OutFlag(Flags)
	onlyParts = Flags.String("parts", strings.Join(partNames(), ","), "the parts to measure")
	rounds    = Flags.Int("rounds", 1, "how often each part runs; the table has the medians")
	before    = Flags.Bool("before", false, "measure the latest release, into the table engine-before")
	program   = Flags.String("vmctl", "", "measure this binary instead of building one")
	trial     = Flags.Bool("trial", false, "try the benchmark with an eighth of its sizes and times; needs -out")
)

const (
	kiB = 1 << 10
	miB = 1 << 20
	giB = 1 << 30

	partTimeout = 5 * time.Minute
)

// part measures some rows in one lab.
type part struct {
	name      string
	measure   func(*site, context.Context) error
	hasDrives bool
}

var parts = []part{
	{"wear", (*site).measureWear, true},
	{"full-host", (*site).measureFullHost, false},
	{"memory", (*site).measureMemory, true},
	{"overload", (*site).measureOverload, true},
	{"pause", (*site).measurePause, true},
	{"disk", (*site).measureDisk, true},
	{"wide", (*site).measureWideDisk, true},
	{"reads", (*site).measureReads, true},
	{"commits", (*site).measureCommits, true},
	{"many-commits", (*site).measureManyCommits, true},
	{"sata", (*site).measureSATA, true},
	{"sync", (*site).measureFirstSync, true},
	{"backup", (*site).measureBackup, true},
	{"commands", (*site).measureCommands, true},
}

func partNames() (names []string) {
	for _, p := range parts {
		names = append(names, p.name)
	}
	return names
}

// scaled returns a size or a time, which is smaller in a trial.
func scaled[T ~int64](full T) T {
	if *trial {
		return full / 8
	}
	return full
}

// Run measures the selected parts. It writes the table after each, and continues after one that fails.
func Run(ctx context.Context) error {
	selected := strings.Split(*onlyParts, ",")
	for _, name := range selected {
		if !slices.Contains(partNames(), name) {
			return fmt.Errorf("no part is named %q; choose among %s", name, strings.Join(partNames(), ", "))
		}
	}
	if *trial && *out == Flags.Lookup("out").DefValue {
		return errors.New("the figures of a trial must not be published; name another directory with -out")
	}

	binary, err := chooseBinary(ctx)
	if err != nil {
		return err
	}
	version, err := versionOf(ctx, binary)
	if err != nil {
		return err
	}

	table := "engine"
	if *before {
		table = "engine-before"
	}

	var all []sample
	var failures error
	for _, p := range slices.Repeat(parts, *rounds) {
		if !slices.Contains(selected, p.name) || ctx.Err() != nil {
			continue
		}

		began := time.Now()
		samples, err := p.run(ctx, binary)
		if err != nil {
			fmt.Fprintf(os.Stderr, "%s: %v\n", p.name, err)
			failures = errors.Join(failures, fmt.Errorf("the part %s has failed", p.name))
		}
		fmt.Fprintf(os.Stderr, "%s took %v\n", p.name, time.Since(began).Round(time.Second))

		if len(samples) > 0 {
			all = append(all, samples...)
			failures = errors.Join(failures, report(table, all).Update(*out, version))
		}
	}
	return errors.Join(failures, ctx.Err())
}

func chooseBinary(ctx context.Context) (string, error) {
	switch {
	case *program != "":
		return filepath.Abs(*program)
	case *before:
		return lab.LatestRelease.BuildVmctl(ctx, ".")
	}
	return testbed.BuildVmctl(ctx)
}

func versionOf(ctx context.Context, binary string) (string, error) {
	line, err := exec.CommandContext(ctx, binary, "--version").Output()
	if err != nil {
		return "", fmt.Errorf("ask %s for its version: %w", binary, err)
	}
	return strings.TrimSpace(strings.TrimPrefix(string(line), "vmctl version")), nil
}

// run returns the samples that were taken, also with an error.
func (p part) run(ctx context.Context, binary string) ([]sample, error) {
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()

	s, err := startSite(ctx, binary, p.hasDrives)
	if err != nil {
		return nil, err
	}

	err = p.measure(s, ctx)
	if err != nil {
		err = fmt.Errorf("%w\n%s%s", err, lab.TailFile(s.A.AgentLogPath(), 8), lab.TailFile(s.B.AgentLogPath(), 8))
	}
	return s.samples, errors.Join(err, s.Close())
}
