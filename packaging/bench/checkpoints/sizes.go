package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

// guestSize is a guest's RAM and the part of it that holds data, both in MiB.
type guestSize struct{ memory, used int }

// isTooLargeForRelease reports whether only the current version is measured at this size. The
// released vmctl needs host memory for one more copy of the guest's data.
func (s guestSize) isTooLargeForRelease() bool { return s.used == 4096 }

// A guest may not have more RAM than its host, so the largest guest is about the size of the
// machine on which the benchmark was written.
var (
	sizes     = []guestSize{{512, 256}, {2560, 2048}, {7168, 6144}, {5120, 4096}, {22528, 4096}}
	sizeRates = []int{0, 50}
)

// ofRelease and ofPresent are the values of Sample.Of for the latest release and the current tree.
const (
	ofRelease = string(lab.SecondRelease)
	ofPresent = "present"
)

// measureSizes measures guests with a display and increasing amounts of used memory, under both
// versions.
func (b *bench) measureSizes(ctx context.Context) error {
	present, files, err := burdened.BuildVmctlAndGuest(ctx, b.root, b.path("guest"))
	if err != nil {
		return err
	}
	release, err := lab.SecondRelease.BuildVmctl(ctx, b.root)
	if err != nil {
		return err
	}
	for _, s := range sizes {
		for _, version := range []struct{ name, binary string }{{ofPresent, present}, {ofRelease, release}} {
			chosen := *onlySizes == "" || slices.Contains(strings.Split(*onlySizes, ","), strconv.Itoa(s.memory))
			if !chosen || s.isTooLargeForRelease() && version.name == ofRelease || time.Since(b.began) > *timeBudget {
				continue
			}
			if err := b.measureSize(ctx, version.binary, files, checkpointSample{Of: version.name, Memory: s.memory, Used: s.used}); err != nil {
				return fmt.Errorf("%s, %d MiB: %w", version.name, s.memory, err)
			}
		}
	}
	return nil
}

func (b *bench) measureSize(ctx context.Context, binary string, files lab.GuestBootFiles, s checkpointSample) (err error) {
	// Give the released vmctl and the current version each the kind of RAM tmpfs that it uses by
	// default.
	tmpfs := (*lab.Host).MountGuestRAMTmpfs
	if s.Of == ofPresent {
		tmpfs = (*lab.Host).MountHugePageTmpfs
	}
	tmpfsSize := int64(2*s.Memory+1024) << 20
	prepare := func(l *lab.Lab) error { return errors.Join(tmpfs(l.A, tmpfsSize), tmpfs(l.B, tmpfsSize)) }
	g, err := burdened.StartGuestWithSetup(ctx, binary, files, prepare, "--memory", fmt.Sprintf("%dM", s.Memory), "--display", "vnc", "--force")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	dirty := func(rate int) error {
		_, err := g.RunLoad(ctx, "/dirty", url.Values{"rate": {strconv.Itoa(rate * 1e6)}, "memory": {strconv.Itoa(s.Used << 20)}})
		return err
	}
	if err := dirty(0); err != nil {
		return err
	}
	if err := g.SetProtection(ctx, "resume", "--force"); err != nil {
		return err
	}
	if _, err := g.A.WaitForGuestState(ctx, time.Minute, lab.StandbyQEMUReady); err != nil {
		return err
	}
	for _, s.Rate = range sizeRates {
		if err := dirty(s.Rate); err != nil {
			return err
		}
		if _, err := collectCheckpoints(ctx, g, *roundDuration); err != nil { // discard the warm-up checkpoints
			return err
		}
		if err := b.sampleSize(ctx, g, s); err != nil {
			return err
		}
	}
	return nil
}

// sampleSize records one sample. The agent's CPU time is measured first, so that it excludes the
// cost of polling the agent.
func (b *bench) sampleSize(ctx context.Context, g *burdened.BenchmarkGuest, s checkpointSample) error {
	agent := g.A.AgentProcess().Pid
	s.Processors = lab.MeasureCPUUsage(agent, *roundDuration)
	began := time.Now()
	taken, err := collectCheckpoints(ctx, g, 2**roundDuration)
	if err != nil {
		return err
	}
	if s.Bytes, err = anonymousRSS(agent); err != nil {
		return err
	}
	if s.Taken = len(taken); s.Taken > 0 {
		pauses := samples.SelectValues(taken, func(api.Checkpoint) bool { return true }, func(c api.Checkpoint) float64 { return c.PauseMS })
		s.Pause, s.Longest, s.Interval = samples.Median(pauses), slices.Max(pauses), summarizeIntervals(taken, began, time.Now()).Interval
	}
	fmt.Print(sizeRow(s))
	return b.record(s)
}

// anonymousRSS returns a process's RssAnon in bytes.
func anonymousRSS(pid int) (kilobytes int64, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err == nil {
		_, rest, _ := strings.Cut(string(status), "RssAnon:")
		_, err = fmt.Sscan(rest, &kilobytes)
	}
	return kilobytes << 10, err
}

const sizeHead = `
## By guest size

A Linux guest with a display fills part of its RAM with pages that compress to half, and then rewrites single pages throughout that part.
The configured interval is 0.5 s. The agent columns show the owner's agent; its memory is anonymous resident memory.

| version | RAM, GiB | in use, GiB | dirty rate | checkpoints | pause, median, ms | pause, max, ms | interval, median, s | agent CPU, % of a core | agent memory, MiB |
|---|---|---|---|---|---|---|---|---|---|
`

func sizeRow(s checkpointSample) string {
	return fmt.Sprintf("| %s | %g | %g | %d MB/s | %d | %.1f | %.1f | %.2f | %.1f | %d |\n", s.Of, float64(s.Memory)/1024, float64(s.Used)/1024, s.Rate,
		s.Taken, s.Pause, s.Longest, s.Interval, 100*s.Processors, s.Bytes>>20)
}

func sizeTable(all []checkpointSample) (rows string) {
	for _, rate := range sizeRates {
		for _, s := range all {
			if (s.Of == ofPresent || s.Of == ofRelease) && s.Rate == rate {
				rows += sizeRow(s)
			}
		}
	}
	if rows == "" {
		return ""
	}
	return sizeHead + rows
}
