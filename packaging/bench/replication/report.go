package main

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/packaging/bench/samples"
)

// report renders the samples as a Markdown page.
func report(all []writeSample) string {
	var page strings.Builder
	page.WriteString(head)
	for _, p := range parts {
		list := filterSamples(all, func(s writeSample) bool { return s.Part == p.name })
		if len(list) == 0 {
			continue
		}
		fmt.Fprintf(&page, "\n## %s\n\n%s\n| load | method | rounds | writes/s | MB/s | latency, median, µs | latency, p99, µs | CPU time, µs |", p.title, p.text)
		for _, b := range p.baselines {
			fmt.Fprintf(&page, " time relative to %s |", b.heading)
		}
		fmt.Fprintf(&page, "\n|%s\n", strings.Repeat("---|", 8+len(p.baselines)))
		for _, l := range p.loads {
			for _, arm := range p.arms {
				page.WriteString(row(list, l, arm, p.baselines))
			}
		}
	}
	return page.String()
}

// row renders the table row for one write pattern and one replication method (arm). Ratios compare
// samples from the same round.
func row(list []writeSample, l load, arm string, baselines []baseline) string {
	selected := filterSamples(list, func(s writeSample) bool { return s.Load == l.name && s.Arm == arm })
	if len(selected) == 0 {
		return ""
	}
	rate := medianOf(selected, result.rate)
	megabytes := "-"
	if l.size > 0 {
		megabytes = fmt.Sprintf("%.1f", rate*float64(l.size)/1e6)
	}
	text := fmt.Sprintf("| %s | %s | %d | %.0f | %s | %.0f | %.0f | %s |", l.name, arm, len(selected), rate, megabytes,
		medianOf(selected, func(r result) float64 { return r.Median }), medianOf(selected, func(r result) float64 { return r.P99 }),
		cpuPerOp(selected))
	for _, b := range baselines {
		text += fmt.Sprintf(" %.2f |", slowdown(list, l, arm, b.arm))
	}
	return text + "\n"
}

// cpuPerOp formats the median CPU time per operation, or returns "-" if no sample has one.
func cpuPerOp(selected []writeSample) string {
	known := filterSamples(selected, func(s writeSample) bool { return s.CPU > 0 })
	if len(known) == 0 {
		return "-"
	}
	return fmt.Sprintf("%.0f", medianOf(known, func(r result) float64 { return r.CPU }))
}

// slowdown returns the median, over all rounds, of how many times longer a write takes with the
// replication method arm than with the method baseline.
func slowdown(list []writeSample, l load, arm, baseline string) float64 {
	rates := map[string]map[string]float64{} // by round and replication method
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

func filterSamples(all []writeSample, wanted func(writeSample) bool) []writeSample {
	return slices.DeleteFunc(slices.Clone(all), func(s writeSample) bool { return !wanted(s) })
}

func medianOf(list []writeSample, value func(result) float64) float64 {
	return samples.Median(samples.SelectValues(list, func(writeSample) bool { return true }, func(s writeSample) float64 { return value(s.result) }))
}
