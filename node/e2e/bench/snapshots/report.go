package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
)

// Sample is the measurement of one snapshot and its restore. Times are in milliseconds.
type Sample struct {
	Time    time.Time `json:"time"`
	Way     string    `json:"way"`
	Memory  int       `json:"memory"`  // guest RAM, MiB
	Total   float64   `json:"total"`   // duration of the snapshot command
	Pause   float64   `json:"pause"`   // guest downtime
	Bytes   int64     `json:"bytes"`   // disk space added
	Word    float64   `json:"word"`    // from the restore command to the first datagram; 0 if not restored
	Restore float64   `json:"restore"` // from the restore command to the first HTTP response
}

// Snapshot methods, as stored in Sample.Way.
const (
	byVmctl            = "vmctl"
	byVmctlIncremental = "vmctl, 5 % changed since"
	bySavevm           = "QEMU's savevm and loadvm"
	byVirsh            = "virsh snapshot-create-as and snapshot-revert"
	bySave             = "virsh save and restore"
)

const head = `# Snapshots

A running guest is saved with its memory, half of which holds data, and then restored. Rounds alternate between ` + "`vmctl snapshot`" + `, QEMU itself and libvirt.
"virsh save" does not save disks, and the guest stays stopped until it is restored.
"5 % changed" means that the guest has rewritten 5 % of its memory in scattered runs of 256 KiB, as programs and the page cache do. Scattered
single pages would add more data, because each one stores the surrounding 64 KiB.
The guest sends 100 datagrams per second. *First word* is the time from the restore command to the first datagram, and *answers* is the time
to the response to an HTTP request sent after that.
Everything runs on one machine with two CPUs, with Linux guests (TCG, one vCPU). Command: ` + "`make bench-snapshot`" + `. Medians (longest), in ms.

| memory | way | n | stands still | of savevm's | total | of a first one | MB added | first word | of loadvm's | answers | of loadvm's |
|---|---|---|---|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []Sample) string {
	var page strings.Builder
	page.WriteString(head)
	for _, memory := range memorySizes {
		pick := func(method string, value func(Sample) float64) []float64 {
			return samples.Values(all, func(s Sample) bool { return s.Memory == memory && s.Way == method }, value)
		}
		pause, total, restore := func(s Sample) float64 { return s.Pause }, func(s Sample) float64 { return s.Total }, func(s Sample) float64 { return s.Restore }
		for _, method := range []string{byVmctl, byVmctlIncremental, bySavevm, byVirsh, bySave} {
			n := len(pick(method, total))
			if n == 0 {
				continue
			}
			cell := func(value func(Sample) float64) string {
				list := pick(method, value)
				return fmt.Sprintf("%.0f (%.0f)", samples.Median(list), samples.Quantile(list, 1))
			}
			ratio := func(value func(Sample) float64, other string) string {
				return fmt.Sprintf("%.2f", samples.Median(pick(method, value))/samples.Median(pick(other, value)))
			}
			first, restoreCells := "-", "- | - | - | -"
			if method == byVmctlIncremental {
				first = ratio(total, byVmctl)
			} else {
				firstDatagram := func(s Sample) float64 { return s.Word }
				restoreCells = strings.Join([]string{cell(firstDatagram), ratio(firstDatagram, bySavevm), cell(restore), ratio(restore, bySavevm)}, " | ")
			}
			fmt.Fprintf(&page, "| %d MiB | %s | %d | %s | %s | %s | %s | %.1f | %s |\n", memory, method, n, cell(pause), ratio(pause, bySavevm), cell(total), first,
				samples.Median(pick(method, func(s Sample) float64 { return float64(s.Bytes) / 1e6 })), restoreCells)
		}
	}
	return page.String()
}
