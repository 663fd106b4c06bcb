package main

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/packaging/bench/samples"
)

// medianOrZero returns the median of list, or 0 if list is empty.
func medianOrZero(list []float64) float64 {
	if len(list) == 0 {
		return 0
	}
	return samples.Median(list)
}

// report renders the samples as a Markdown page.
func report(all []checkpointSample) string {
	return head + sizeTable(all) + pauseTable(all) + manyTable(all)
}

const head = `# Checkpoints

Everything runs on one machine with two CPUs. Hosts are namespaces, and guests are emulated (TCG) with one vCPU. Command: ` + "`make bench-checkpoints`" + `.
See [checkpoints-notes.md](checkpoints-notes.md) for how to read the results.
`

const pauseHead = `
## Pause and bytes

A Linux guest rewrites whole pages, each half random, across half of its memory. Checkpoints use the default interval (0.5 s) and pause
budget (5 % of the time), and alternate with savevm of the same guest to its qcow2 disk. A pause lasts from the guard's permission until
the guest runs again. The size of a checkpoint is the number of bytes sent over the link.

| memory | dirty rate | checkpoints | pause, median, ms | pause, p99, ms | pause, max, ms | size, median | savevm runs | savevm pause, median, ms | savevm pause, max, ms | savevm size | savevm pause relative to vmctl |
|---|---|---|---|---|---|---|---|---|---|---|---|
`

func pauseTable(all []checkpointSample) string {
	var out strings.Builder
	for _, memory := range memorySizes {
		for _, rate := range dirtyRates {
			pick := func(of string, value func(checkpointSample) float64) []float64 {
				return samples.SelectValues(all, func(s checkpointSample) bool { return s.Of == of && s.Memory == memory && s.Rate == rate }, value)
			}
			ours, theirs := pick(ofOurs, pauseOf), pick(ofSavevm, pauseOf)
			if len(ours) == 0 {
				continue
			}
			fmt.Fprintf(&out, "| %d MiB | %d MB/s | %d | %.1f | %.1f | %.1f | %.2f MB | %d | %.0f | %.0f | %.0f MB | %.0fx |\n", memory, rate,
				len(ours), samples.Median(ours), samples.Quantile(ours, 0.99), slices.Max(ours), medianOrZero(pick(ofOurs, bytesOf))/1e6,
				len(theirs), medianOrZero(theirs), samples.Quantile(theirs, 1), medianOrZero(pick(ofSavevm, bytesOf))/1e6, medianOrZero(theirs)/samples.Median(ours))
		}
	}
	if out.Len() == 0 {
		return ""
	}
	return pauseHead + out.String()
}

func pauseOf(s checkpointSample) float64 { return s.Pause }
func bytesOf(s checkpointSample) float64 { return float64(s.Bytes) }

const manyHead = `
## Eight protected guests on one pair

Each guest has 128 MiB and protection resume with the default interval and pause budget. The guests, their replicas and standbys, both
agents and the witness share two CPUs. The measurement starts once all guests have booted and are in sync. A gap of two intervals (1 s)
counts as one missed checkpoint, a gap of three as two. Both ends of the measurement window are treated as checkpoints.
`

// manyTable renders the results for many guests on one pair of hosts: one table for idle guests and
// one for busy guests.
func manyTable(all []checkpointSample) string {
	list := slices.DeleteFunc(slices.Clone(all), func(s checkpointSample) bool { return s.Of != ofMany })
	if len(list) == 0 {
		return ""
	}
	slices.SortStableFunc(list, func(x, y checkpointSample) int { return strings.Compare(x.Guest, y.Guest) })
	out := manyHead
	for _, busy := range []bool{false, true} {
		out += manyRows(slices.DeleteFunc(slices.Clone(list), func(s checkpointSample) bool { return s.Busy != busy }), busy)
	}
	return out
}

func manyRows(list []checkpointSample, busy bool) string {
	if len(list) == 0 {
		return ""
	}
	var out strings.Builder
	out.WriteString("\nIdle guests: once per second, each rewrites 64 KiB of memory and one disk block.\n")
	if busy {
		out.Reset()
		out.WriteString("\nBusy guests: 20 times per second, each rewrites and verifies memory (2 MB/s) and writes to its disk.\n")
	}
	out.WriteString("\n| guest | checkpoints | interval, median, s | interval, max, s | missed | pause, median, ms | CPUs in use, of 2 |\n|---|---|---|---|---|---|---|\n")
	taken, missed := 0, 0
	for _, s := range list {
		fmt.Fprintf(&out, "| %s | %d | %.2f | %.2f | %d | %.1f | %.2f |\n", s.Guest, s.Taken, s.Interval, s.Longest, s.Missed, s.Pause, s.Processors)
		taken, missed = taken+s.Taken, missed+s.Missed
	}
	return out.String() + fmt.Sprintf("\nCheckpoints: %d; intervals missed: %d.\n", taken, missed)
}
