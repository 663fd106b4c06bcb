package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

var (
	rounds        = flag.Int("rounds", 20, "number of rounds; a round runs each method once for each load and link")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	only          = flag.String("only", "", "measure only these methods, loads or links (semicolon-separated), such as \"QEMU\" or \"idle\"")
	out           = flag.String("out", "docs/benchmarks/migrate", "path of the report, without .md")
)

func main() {
	flag.Parse()
	samples.RunMain("bench-migrate", run)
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

// Migration methods, as stored in Sample.Way.
const (
	byQEMU      = "QEMU"
	unprotected = "vmctl, not protected"
	disksOnPeer = "vmctl, disks there"
	protected   = "vmctl, protected"
)

// methods lists the migration methods in execution order. The last method expects a peer without
// the guest's disks, which is the state that migrating an unprotected guest leaves behind.
var methods = []string{byQEMU, protected, disksOnPeer, unprotected}

// gigabit is the rate of the slower link in bits per second.
const gigabit = 1_000_000_000

// links maps Sample.Gigabit to the name of the link.
var links = map[bool]string{false: "unbounded", true: "1 Gbit/s"}

// selector returns a predicate that reports whether the -only flag selects a name. If the flag
// mentions none of the names in all, every name is selected.
func selector(all ...string) func(string) bool {
	var selected []string
	for _, name := range strings.Split(*only, ";") {
		if slices.Contains(all, name) {
			selected = append(selected, name)
		}
	}
	return func(name string) bool { return len(selected) == 0 || slices.Contains(selected, name) }
}

// measure runs rounds until there are enough samples or the time budget is spent.
func measure(ctx context.Context, binary string, files lab.GuestBootFiles, samplesPath string) error {
	began := time.Now()
	done, err := samples.ReadFile[migrationSample](samplesPath)
	if err != nil {
		return err
	}
	var names []string
	for _, load := range loads {
		names = append(names, load.name)
	}
	for _, load := range loads {
		if !selector(names...)(load.name) {
			continue
		}
		first := 0
		for _, sample := range done {
			if sample.Load == load.name {
				first = sample.Round + 1
			}
		}
		if err := withTestbed(ctx, binary, files, load, func(s *testbed) error {
			for round := first; round < *rounds && time.Since(began) < *timeBudget; round++ {
				for _, slow := range []bool{false, true} {
					if !selector(links[false], links[true])(links[slow]) {
						continue
					}
					if err := s.setLink(ctx, slow); err != nil {
						return err
					}
					for i := range methods { // rotate the order to avoid bias
						method := methods[(round+i)%len(methods)]
						if !selector(methods...)(method) {
							continue
						}
						sample, err := s.migrate(ctx, method)
						if err != nil {
							return fmt.Errorf("round %d, %s, %s: %w", round, method, load.name, err)
						}
						sample.Round, sample.Load, sample.Gigabit = round, load.name, slow
						if err := samples.AppendToFile(samplesPath, sample); err != nil {
							return err
						}
						fmt.Printf("round %d, %s, 1 Gbit/s %t, %s: %.0f ms, downtime %.0f ms, %.1f MB\n", round, load.name, slow, method, sample.Total, sample.Gap, sample.Sent)
					}
				}
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// withTestbed boots two guests with the same workload, one under vmctl and one in a plain QEMU, and
// calls f.
func withTestbed(ctx context.Context, binary string, files lab.GuestBootFiles, load load, f func(*testbed) error) (err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	s := &testbed{lab: l, vmctlHosts: placement{l.A, l.B}, plainHosts: placement{l.A, l.B}}
	defer s.close()
	if err := s.start(ctx, files, load); err != nil {
		return err
	}
	return f(s)
}
