package checkpoints

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// sample is one stored measurement. The field Of identifies the part of the benchmark
// that produced the sample, and thereby which other fields are set.
type sample struct {
	Run  string    `json:"run"`
	Time time.Time `json:"time"`
	Of   string    `json:"of"`

	Memory int     `json:"memory,omitempty"` // guest RAM, MiB
	Used   int     `json:"used,omitempty"`   // guest RAM that holds data, MiB
	Rate   int     `json:"rate,omitempty"`   // dirty rate, MB/s
	Pause  float64 `json:"pause,omitempty"`  // downtime, ms
	Bytes  int64   `json:"bytes,omitempty"`  // checkpoint bytes sent, savevm state size, or agent RssAnon

	Guest    string  `json:"guest,omitempty"`    // guest name (part "many")
	Taken    int     `json:"taken,omitempty"`    // number of checkpoints
	Interval float64 `json:"interval,omitempty"` // median checkpoint interval, s
	Longest  float64 `json:"longest,omitempty"`  // longest interval, s; in part "sizes", longest pause, ms
	Missed   int     `json:"missed"`             // number of missed checkpoints
	Busy     bool    `json:"busy,omitempty"`     // the guests ran a workload (part "many")
	// Processors is the average number of busy CPUs: for the whole machine in part "many", and for
	// the owner's agent in part "sizes".
	Processors float64 `json:"processors,omitempty"`
}

// Values of sample.Of.
const (
	ofOurs    = "ours"
	ofSavevm  = "savevm"
	ofMany    = "many"
	ofPresent = "present" // part "sizes" with the working tree
	ofRelease = string(lab.SecondRelease)
)

var head = testbed.Intro("Checkpoints", "bench-checkpoints",
	`This page shows what continuous checkpoints cost a guest with one vCPU, and its host.
See [checkpoints-notes.md](checkpoints-notes.md) for how to read the results.`)

func report(all testbed.List[sample]) string {
	return head + sizeTable(all) + pauseTable(all) + manyTable(all)
}

var sizeHead = `
## By guest size

A Linux guest with a display fills part of its RAM with pages that compress to half, and then rewrites single pages throughout that part.
The configured interval is 0.5 s. The agent columns show the owner's agent; its memory is anonymous resident memory.
A dash means that the measurement saw too few checkpoints for that figure.
` + testbed.Header("version | RAM, GiB | in use, GiB | dirty rate | checkpoints | pause, median, ms | pause, max, ms",
	"interval, median, s | agent CPU, % of a core | agent memory, MiB")

func sizeRow(s sample) string {
	pauses, interval := "- | -", "-"
	if s.Taken > 0 {
		pauses = fmt.Sprintf("%.1f | %.1f", s.Pause, s.Longest)
	}
	if s.Taken > 1 {
		interval = fmt.Sprintf("%.2f", s.Interval)
	}
	return fmt.Sprintf("| %s | %g | %g | %d MB/s | %d | %s | %s | %.1f | %d |\n",
		testbed.VersionName(s.Of), float64(s.Memory)/1024, float64(s.Used)/1024, s.Rate, s.Taken, pauses, interval, 100*s.Processors, s.Bytes>>20)
}

func sizeTable(all testbed.List[sample]) (rows string) {
	for _, rate := range sizeRates {
		for _, s := range all.Where(func(s sample) bool { return (s.Of == ofPresent || s.Of == ofRelease) && s.Rate == rate }) {
			rows += sizeRow(s)
		}
	}
	return testbed.Section(sizeHead, rows)
}

var pauseHead = `
## Pause and bytes

A Linux guest rewrites whole pages, each half random, across half of its memory. Checkpoints use the default interval (0.5 s) and pause
budget (5 % of the time), and alternate with savevm of the same guest to its qcow2 disk. A pause lasts from the guard's permission until
the guest runs again. The size of a checkpoint is the number of bytes sent over the link.
` + testbed.Header("memory | dirty rate | checkpoints | pause, median, ms | pause, p99, ms | pause, max, ms | size, median",
	"savevm runs | savevm pause, median, ms | savevm pause, max, ms | savevm size | savevm pause relative to vmctl")

func pausesOf(all testbed.List[sample], of string, memory, rate int) testbed.List[sample] {
	return all.Where(func(s sample) bool { return s.Of == of && s.Memory == memory && s.Rate == rate })
}

func pauseTable(all testbed.List[sample]) (rows string) {
	pause := func(s sample) float64 { return s.Pause }
	megabytes := func(s sample) float64 { return float64(s.Bytes) / 1e6 }
	for _, memory := range memorySizes {
		for _, rate := range dirtyRates {
			if ours, theirs := pausesOf(all, ofOurs, memory, rate), pausesOf(all, ofSavevm, memory, rate); len(ours) > 0 {
				rows += fmt.Sprintf("| %d MiB | %d MB/s | %d | %.1f | %.1f | %.1f | %.2f MB | %d | %.0f | %.0f | %.0f MB | %.0fx |\n", memory, rate,
					len(ours), ours.Median(pause), ours.Quantile(0.99, pause), ours.Max(pause), ours.Median(megabytes),
					len(theirs), theirs.Median(pause), theirs.Max(pause), theirs.Median(megabytes), theirs.Median(pause)/ours.Median(pause))
			}
		}
	}
	return testbed.Section(pauseHead, rows)
}

const manyHead = `
## Eight protected guests on one pair

Each guest has 128 MiB and protection resume with the default interval and pause budget. The guests, their replicas and standbys, both
agents and the witness share two CPUs. The measurement starts once all guests have booted and are in sync. A gap of two intervals (1 s)
counts as one missed checkpoint, a gap of three as two. Both ends of the measurement window are treated as checkpoints.
`

// manyTable has one table for idle guests and one for busy guests.
func manyTable(all testbed.List[sample]) string {
	return testbed.Section(manyHead, manyRows(all, false, "Idle guests: once per second, each rewrites 64 KiB of memory and one disk block.")+
		manyRows(all, true, "Busy guests: 20 times per second, each rewrites and verifies memory (2 MB/s) and writes to its disk."))
}

func manyRows(all testbed.List[sample], busy bool, title string) string {
	list := all.Where(func(s sample) bool { return s.Of == ofMany && s.Busy == busy })
	if len(list) == 0 {
		return ""
	}
	slices.SortStableFunc(list, func(x, y sample) int { return strings.Compare(x.Guest, y.Guest) })
	out := "\n" + title + "\n" + testbed.Header("guest | checkpoints | interval, median, s | interval, max, s | missed | pause, median, ms | CPUs in use, of 2")
	taken, missed := 0, 0
	for _, s := range list {
		out += fmt.Sprintf("| %s | %d | %.2f | %.2f | %d | %.1f | %.2f |\n", s.Guest, s.Taken, s.Interval, s.Longest, s.Missed, s.Pause, s.Processors)
		taken, missed = taken+s.Taken, missed+s.Missed
	}
	return out + fmt.Sprintf("\nCheckpoints: %d; intervals missed: %d.\n", taken, missed)
}
