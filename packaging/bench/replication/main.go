package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

var (
	rounds        = flag.Int("rounds", 15, "number of rounds; each round runs every replication method once")
	timeBudget    = flag.Duration("for", time.Hour, "start no new round after this time; continue later with -append")
	appendSamples = flag.Bool("append", false, "keep the existing samples")
	loadDuration  = flag.Duration("turn", time.Second, "duration of each load")
	size          = flag.Int64("size", 256, "MiB of data on the disk of a block-layer measurement")
	dir           = flag.String("dir", "/dev/shm", "directory on tmpfs, where the relative cost of replication is highest")
	driveDir      = flag.String("drive-dir", "/var/tmp", "directory on a drive, for the parts that measure a real file system")
	onlyParts     = flag.String("part", "", "measure only these parts, separated by commas: blocks, guest, blocks-drive, guest-drive, activity-log")
	out           = flag.String("out", "docs/benchmarks/replication", "path of the report, without .md")
	otherBuild    = flag.String("against", "", "another build of this program, whose primary and secondary are measured too")
	armPattern    = flag.String("ways", "", "measure only these replication methods (a regular expression)")
	loadPattern   = flag.String("loads", "", "only these loads (a regular expression)")
	profile       = flag.String("profile", "", "write CPU profiles of the primary and the secondary to this directory")
)

func main() {
	flag.Parse()
	run := measureAll
	switch os.Getenv(roleVariable) {
	case roleOwner:
		run = runPrimary
	case rolePeer:
		run = runSecondary
	case roleCopier:
		run = runProxy
	}
	samples.RunMain("bench-replication", run)
}

func measureAll(ctx context.Context) error {
	return samples.MeasureAndReport(*out, *appendSamples, func(samplesPath string) error { return measure(ctx, samplesPath) }, report)
}

// measure runs rounds until there are enough samples or the time budget is spent. Every replication
// method runs in each round, so that background load on the machine affects all methods.
func measure(ctx context.Context, samplesPath string) error {
	began := time.Now()
	for _, p := range parts {
		if *onlyParts != "" && !slices.Contains(strings.Split(*onlyParts, ","), p.name) {
			continue
		}
		if err := measurePart(ctx, samplesPath, p, began); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// rig is a test setup that runs loads under different replication methods (arms).
type rig interface {
	// start enables the replication method named arm, and stop disables it.
	start(ctx context.Context, arm string) error
	stop(ctx context.Context, arm string) error
	run(ctx context.Context, l load, turn time.Duration) (result, error)
	// processes returns the processes whose CPU time is measured, or nil if this test setup does
	// not measure CPU time.
	processes() []process
	close() error
}

func measurePart(ctx context.Context, samplesPath string, p part, began time.Time) (err error) {
	done, err := samples.ReadFile[writeSample](samplesPath)
	if err != nil {
		return err
	}
	round := 0
	for _, s := range done {
		if s.Part == p.name {
			round = max(round, s.Round+1)
		}
	}
	if round >= *rounds {
		return nil
	}
	work, err := os.MkdirTemp(*p.dir, "bench-replication-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
	r, err := p.open(ctx, filepath.Join(work, "rig"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	for ; round < *rounds && time.Since(began) < *timeBudget; round++ {
		arms := matching(p.arms, *armPattern, func(arm string) string { return arm })
		arms = slices.DeleteFunc(arms, func(arm string) bool { return arm == armOtherBuild && *otherBuild == "" })
		for i := range arms {
			arm := arms[(i+round)%len(arms)] // rotate the order to avoid bias
			if err := measureArm(ctx, r, p.loads, samplesPath, writeSample{Run: began.UTC().Format(time.RFC3339), Part: p.name, Round: round, Arm: arm}); err != nil {
				return fmt.Errorf("%s: %w", arm, err)
			}
		}
	}
	return nil
}

// matching returns the elements of all whose name matches the regular expression pattern.
func matching[T any](all []T, pattern string, name func(T) string) []T {
	re := regexp.MustCompile(pattern)
	return slices.DeleteFunc(slices.Clone(all), func(item T) bool { return !re.MatchString(name(item)) })
}

// stopTimeout limits the time to disable a replication method.
const stopTimeout = 30 * time.Second

func measureArm(ctx context.Context, r rig, loads []load, samplesPath string, s writeSample) (err error) {
	if err := r.start(ctx, s.Arm); err != nil {
		return err
	}
	defer func() { // runs even after an interrupt
		stopCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
		defer cancel()
		err = errors.Join(err, r.stop(stopCtx, s.Arm))
	}()
	for _, l := range matching(loads, *loadPattern, func(l load) string { return l.name }) {
		before, err := readCPUUsage(r.processes())
		if err != nil {
			return err
		}
		done, err := r.run(ctx, l, *loadDuration)
		if err != nil {
			return fmt.Errorf("%s: %w", l.name, err)
		}
		after, err := readCPUUsage(r.processes())
		if err != nil {
			return err
		}
		byProcess, all := after.since(before)
		done.CPU = float64(all.Microseconds()) / float64(max(done.Ops, 1))
		s.Time, s.Load, s.result = time.Now(), l.name, done
		if err := samples.AppendToFile(samplesPath, s); err != nil {
			return err
		}
		fmt.Printf("%s round %d, %s, %s: %.0f ops/s, median %.0f us; CPU us per write: %s\n", s.Part, s.Round, s.Arm, s.Load, s.rate(), s.Median,
			after.format(byProcess, done.Ops))
	}
	return nil
}
