package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// migrationSample is the result of one migration. Times are in milliseconds.
type migrationSample struct {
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

const head = `# Live migration

A running guest is migrated to the other host, alternately by QEMU's native ` + "`migrate tcp:`" + `, and by ` + "`vmctl migrate`" + `. Command:
` + "`make bench-migrate`" + `. Everything runs on one machine with two CPUs. Hosts are namespaces. The Linux guests (TCG, 224 MB, one vCPU)
send %d datagrams per second. The idle guest has 92 MB of memory that compresses to half, and writes one durable record per second. The
busy guest has 64 MB of such memory and 32 MB of incompressible memory, and writes 100 records per second. The idle guests of 1 and 4 GiB
use 840 and 3,400 MB. Values are medians. *Downtime* lasts from the last datagram of the source to the first of the destination. *Lost* counts guests that hung before
or after a migration, or rebooted; these runs are excluded from the other columns. QEMU can miss pages that an emulated CPU writes during the copy.

| method | what the total time includes |
|---|---|
| QEMU | starting the destination QEMU and copying the memory. *Without start* excludes the startup. Both hosts already have the disk and kernel; nothing is encrypted |
| vmctl, protected | sending the changes since the last checkpoint |
| vmctl, disks there | the same as QEMU, plus compatibility checks and comparing disk, kernel and initrd. The guest is not protected |
| vmctl, not protected | the same, but the peer has no files yet, so disk, kernel and initrd (37 MB) are sent |

| guest load | link | method | runs | lost | total, ms | total relative to QEMU | total without start, ms | downtime, ms | downtime, max, ms | downtime relative to QEMU | memory sent, MB |
|---|---|---|---|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []migrationSample) string {
	var page strings.Builder
	fmt.Fprintf(&page, head, datagramRate)
	total, gap := func(s migrationSample) float64 { return s.Total }, func(s migrationSample) float64 { return s.Gap }
	for _, guest := range loads {
		load := guest.name
		for _, slow := range []bool{false, true} {
			pick := func(method string, value func(migrationSample) float64) []float64 {
				return samples.SelectValues(all, func(s migrationSample) bool { return s.Load == load && s.Gigabit == slow && s.Way == method && !s.Lost }, value)
			}
			lost := func(method string) int {
				return len(samples.SelectValues(all, func(s migrationSample) bool { return s.Load == load && s.Gigabit == slow && s.Way == method && s.Lost }, total))
			}
			for _, method := range methods {
				n := len(pick(method, total))
				if n == 0 {
					continue
				}
				without := "-"
				if method == byQEMU {
					without = fmt.Sprintf("%.0f", samples.Median(pick(method, func(s migrationSample) float64 { return s.Total - s.Start })))
				}
				fmt.Fprintf(&page, "| %s | %s | %s | %d | %d | %.0f | %.2f | %s | %.0f | %.0f | %.2f | %.1f |\n", load, links[slow], method, n, lost(method),
					samples.Median(pick(method, total)), samples.Median(pick(method, total))/samples.Median(pick(byQEMU, total)), without,
					samples.Median(pick(method, gap)), samples.Quantile(pick(method, gap), 1), samples.Median(pick(method, gap))/samples.Median(pick(byQEMU, gap)),
					samples.Median(pick(method, func(s migrationSample) float64 { return s.Sent })))
			}
		}
	}
	return page.String()
}
