package main

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/node/e2e/bench/samples"
)

// report renders the samples as a Markdown page.
func report(all []Sample) string {
	var page strings.Builder
	page.WriteString(head)
	for _, p := range []struct {
		name, title, text string
		loads             []load
		arms              []string
	}{
		{partBlocks, "At the block layer", blocksText, blockLoads, append(slices.Clone(blockArms), armOtherBuild)},
		{partGuest, "In a guest", guestText, guestLoads, guestArms},
	} {
		list := filterSamples(all, func(s Sample) bool { return s.Part == p.name })
		if len(list) == 0 {
			continue
		}
		fmt.Fprintf(&page, "\n## %s\n\n%s\n| load | written | n | a second | MB/s | median, us | p99, us | processor, us | times as long as not replicated | as QEMU's mirror |\n|---|---|---|---|---|---|---|---|---|---|\n", p.title, p.text)
		for _, l := range p.loads {
			for _, arm := range p.arms {
				page.WriteString(row(list, l, arm))
			}
		}
	}
	page.WriteString(goals(all))
	return page.String()
}

// row renders the table row for one load and arm. Ratios compare samples from the same round.
func row(list []Sample, l load, arm string) string {
	selected := filterSamples(list, func(s Sample) bool { return s.Load == l.name && s.Arm == arm })
	if len(selected) == 0 {
		return ""
	}
	rate := medianOf(selected, result.rate)
	megabytes := "-"
	if l.size > 0 {
		megabytes = fmt.Sprintf("%.1f", rate*float64(l.size)/1e6)
	}
	return fmt.Sprintf("| %s | %s | %d | %.0f | %s | %.0f | %.0f | %s | %.2f | %.2f |\n", l.name, arm, len(selected), rate, megabytes,
		medianOf(selected, func(r result) float64 { return r.Median }), medianOf(selected, func(r result) float64 { return r.P99 }),
		cpuPerOp(selected), slowdown(list, l, arm, armNone), slowdown(list, l, arm, armQEMUMirror))
}

// cpuPerOp formats the median CPU time per operation, or returns "-" if no sample has one.
func cpuPerOp(selected []Sample) string {
	known := filterSamples(selected, func(s Sample) bool { return s.CPU > 0 })
	if len(known) == 0 {
		return "-"
	}
	return fmt.Sprintf("%.0f", medianOf(known, func(r result) float64 { return r.CPU }))
}

// slowdown returns the median, over all rounds, of how many times longer a write takes with arm
// than with baseline.
func slowdown(list []Sample, l load, arm, baseline string) float64 {
	rates := map[string]map[string]float64{} // by round and arm
	for _, s := range list {
		if s.Load != l.name {
			continue
		}
		key := fmt.Sprint(s.Run, s.Round)
		if rates[key] == nil {
			rates[key] = map[string]float64{}
		}
		rates[key][s.Arm] = s.rate()
	}
	var ratios []float64
	for _, r := range rates {
		if r[arm] > 0 && r[baseline] > 0 {
			ratios = append(ratios, r[baseline]/r[arm])
		}
	}
	return samples.Median(ratios)
}

func filterSamples(all []Sample, wanted func(Sample) bool) []Sample {
	return slices.DeleteFunc(slices.Clone(all), func(s Sample) bool { return !wanted(s) })
}

func medianOf(list []Sample, value func(result) float64) float64 {
	return samples.Median(samples.Values(list, func(Sample) bool { return true }, func(s Sample) float64 { return value(s.result) }))
}

// maxLargeWriteSlowdown is the goal for a large replicated write, as a multiple of the time for two
// local writes.
const maxLargeWriteSlowdown = 1.3

// goals renders the table of performance goals and whether each is met.
func goals(all []Sample) string {
	list := filterSamples(all, func(s Sample) bool { return s.Part == partBlocks })
	if len(list) == 0 {
		return ""
	}
	var out strings.Builder
	out.WriteString("\n" +
		"## Goals\n" +
		"\n" +
		"The goals apply at the block layer. A write that goes to two disks takes at least as long as two writes.\n" +
		"\n" +
		"| goal | measured | |\n" +
		"|---|---|---|\n")
	line := func(goal string, value, limit float64) {
		verdict := "met"
		if !(value <= limit) {
			verdict = "**missed**"
		}
		fmt.Fprintf(&out, "| %s | %.2f | %s |\n", goal, value, verdict)
	}
	for _, l := range []load{random1, random16} {
		line("ours takes no longer than QEMU's mirror, "+l.name, slowdown(list, l, armVmctl, armQEMUMirror), 1)
	}
	for _, l := range []load{sequential, sequentialDepth4} {
		line(fmt.Sprintf("ours takes at most %.1f times as long as two writes, %s", maxLargeWriteSlowdown, l.name), slowdown(list, l, armVmctl, armNone)/2, maxLargeWriteSlowdown)
		line(fmt.Sprintf("ours takes at most %.1f times as long as writing twice here, %s", maxLargeWriteSlowdown, l.name), slowdown(list, l, armVmctl, armLocalMirror), maxLargeWriteSlowdown)
	}
	return out.String()
}
