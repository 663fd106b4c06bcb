package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
)

// Sample is the result of one migration. Times are in milliseconds.
type Sample struct {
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

const head = `# Migration

A running guest is moved to the other host: by QEMU's own ` + "`migrate tcp:`" + `, and by ` + "`vmctl migrate`" + `. They take turns. Command:
` + "`make bench-migrate`" + `. All on one machine with two processors, hosts as namespaces, Linux guests (TCG, 224 MB, one CPU)
that send %d datagrams a second. The idle one has 92 MB of memory that compress to half, and writes a durable record a second; the
other has 64 MB of those and 32 MB that do not compress, and writes 100 records. The idle ones of 1 and 4 GiB have 840 and 3,400 MB. Medians; the gap is the time in which nobody
heard the guest. *Lost* are guests that hung before or after a move, or booted anew, and count nowhere else: QEMU can miss
memory that an emulated processor writes while it is copied.

| way | what the total has |
|---|---|
| QEMU | the start of the QEMU that takes the guest, and its memory. *Without start* leaves out the first. Both hosts have its disk and kernel already; nothing is encrypted |
| vmctl, protected | what has changed since the last checkpoint |
| vmctl, disks there | the same as QEMU's, and checks; disk, kernel and initrd are compared. The guest is not protected |
| vmctl, not protected | the same, but the other host has nothing: disk, kernel and initrd, 37 MB, are sent |

| guest changes | link | way | n | lost | total, ms | of QEMU's | without start, ms | gap, ms | longest | of QEMU's | memory sent, MB |
|---|---|---|---|---|---|---|---|---|---|---|---|
`

const tail = `
## Where QEMU's times are missed

| wanted | what is in the way |
|---|---|
| protected: a fifth of QEMU's total | 0.1 s of a move are the same for any guest and link: checks on both hosts, a last checkpoint, the change of owner |
| not protected: 0.6 of it on 1 Gbit/s | the small guests compress to 0.56 and more, and disk, kernel and initrd are another 0.22 |
| not protected: no longer than QEMU | the memory is hashed, compressed and encrypted. Both hosts and the guest share two processors here |
| no longer gap than QEMU's | the last checkpoint and the new owner are made durable on both hosts, 40 ms, and QEMU loads its devices, 30 ms. The rest QEMU has as well: the guest's code is translated anew |
`

// report renders the samples as a Markdown page.
func report(all []Sample) string {
	var page strings.Builder
	fmt.Fprintf(&page, head, datagramRate)
	total, gap := func(s Sample) float64 { return s.Total }, func(s Sample) float64 { return s.Gap }
	for _, guest := range loads {
		load := guest.name
		for _, slow := range []bool{false, true} {
			pick := func(method string, value func(Sample) float64) []float64 {
				return samples.Values(all, func(s Sample) bool { return s.Load == load && s.Gigabit == slow && s.Way == method && !s.Lost }, value)
			}
			lost := func(method string) int {
				return len(samples.Values(all, func(s Sample) bool { return s.Load == load && s.Gigabit == slow && s.Way == method && s.Lost }, total))
			}
			for _, method := range methods {
				n := len(pick(method, total))
				if n == 0 {
					continue
				}
				without := "-"
				if method == byQEMU {
					without = fmt.Sprintf("%.0f", samples.Median(pick(method, func(s Sample) float64 { return s.Total - s.Start })))
				}
				fmt.Fprintf(&page, "| %s | %s | %s | %d | %d | %.0f | %.2f | %s | %.0f | %.0f | %.2f | %.1f |\n", load, links[slow], method, n, lost(method),
					samples.Median(pick(method, total)), samples.Median(pick(method, total))/samples.Median(pick(byQEMU, total)), without,
					samples.Median(pick(method, gap)), samples.Quantile(pick(method, gap), 1), samples.Median(pick(method, gap))/samples.Median(pick(byQEMU, gap)),
					samples.Median(pick(method, func(s Sample) float64 { return s.Sent })))
			}
		}
	}
	page.WriteString(tail)
	return page.String()
}
