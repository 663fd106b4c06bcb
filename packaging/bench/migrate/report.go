package migrate

import (
	"fmt"
	"slices"
	"time"

	"vmctl/packaging/bench/testbed"
)

// sample is the result of one migration. Times are in milliseconds.
type sample struct {
	Round   int       `json:"round"`
	Time    time.Time `json:"time"`
	Way     string    `json:"way"`
	Load    string    `json:"load"`
	Gigabit bool      `json:"gigabit"` // the link was limited to 1 Gbit/s
	Total   float64   `json:"total"`   // duration of the whole command
	Start   float64   `json:"start"`   // destination QEMU startup, part of Total; 0 if it overlaps other work
	Gap     float64   `json:"gap"`     // downtime as seen on the network
	Sent    float64   `json:"sent"`    // guest RAM sent, MB
	Lost    bool      `json:"lost"`    // the guest hung or rebooted
}

var head = testbed.Intro("Live migration", "bench-migrate",
	`A running guest is migrated to the other host, alternately by QEMU's native `+"`migrate tcp:`"+`, and by `+"`vmctl migrate`"+`.
The Linux guests have one vCPU and send `+fmt.Sprint(datagramRate)+` datagrams per second. Values are medians.

*Total* is the duration of the migration command. *Downtime* lasts from the last datagram of the source to the first of the destination.
It can exceed the total: after the command has returned, TCG must translate the guest's code again before the guest sends a datagram.
*Lost* counts guests that hung before or after a migration, or rebooted; these runs are excluded from the other columns. QEMU can miss
pages that an emulated CPU writes during the copy.`)

// methodTexts says what the total time of each method includes.
var methodTexts = map[string]string{
	byQEMU: "starting the destination QEMU and copying the memory. *Without start* excludes the startup. " +
		"Both hosts already have the disk and kernel; nothing is encrypted",
	protected:   "sending the changes since the last checkpoint",
	disksOnPeer: "the same as QEMU, plus compatibility checks and comparing disk, kernel and initrd. The guest is not protected",
	unprotected: "the same as QEMU, plus compatibility checks and sending disk, kernel and initrd (37 MB)",
}

// report describes only the loads and methods that have samples.
func report(all testbed.List[sample]) string {
	loadTable := testbed.Header("guest load | RAM, MiB | data in memory, and disk writes")
	methodTable := testbed.Header("method | what the total time includes")
	results := testbed.Header("guest load | link | method | runs | lost | total, ms | total relative to QEMU | total without start, ms",
		"downtime, ms | downtime, max, ms | downtime relative to QEMU | memory sent, MB")
	for _, load := range loads {
		var rows string
		for _, slow := range []bool{false, true} {
			for _, method := range methods {
				cells := resultCells(all.Where(func(s sample) bool { return s.Load == load.name && s.Gigabit == slow }), method)
				rows += testbed.Section(fmt.Sprintf("| %s | %s | %s |", load.name, links[slow], method), cells)
			}
		}
		if results += rows; rows != "" {
			loadTable += fmt.Sprintf("| %s | %s | %s |\n", load.name, load.memory, load.description)
		}
	}
	for _, method := range methods {
		if slices.ContainsFunc(all, func(s sample) bool { return s.Way == method && !s.Lost }) {
			methodTable += fmt.Sprintf("| %s | %s |\n", method, methodTexts[method])
		}
	}
	return head + loadTable + methodTable + results
}

// resultCells compares a method with QEMU, among the samples of one load and link.
func resultCells(all testbed.List[sample], method string) string {
	of := func(method string, lost bool) testbed.List[sample] {
		return all.Where(func(s sample) bool { return s.Way == method && s.Lost == lost })
	}
	l, qemu, withoutStart := of(method, false), of(byQEMU, false), "-"
	if len(l) == 0 {
		return ""
	}
	if method == byQEMU {
		withoutStart = fmt.Sprintf("%.0f", l.Median(func(s sample) float64 { return s.Total - s.Start }))
	}
	total := func(s sample) float64 { return s.Total }
	gap := func(s sample) float64 { return s.Gap }
	return fmt.Sprintf(" %d | %d | %.0f | %.2f | %s | %.0f | %.0f | %.2f | %.1f |\n", len(l), len(of(method, true)),
		l.Median(total), l.Median(total)/qemu.Median(total), withoutStart,
		l.Median(gap), l.Max(gap), l.Median(gap)/qemu.Median(gap), l.Median(func(s sample) float64 { return s.Sent }))
}
