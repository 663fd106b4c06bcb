package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// snapshotSample is the measurement of one snapshot and its restore. Times are in milliseconds.
type snapshotSample struct {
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
Everything runs on one machine with two CPUs, with Linux guests (TCG, one vCPU). Command: ` + "`make bench-snapshot`" + `.
Times are in milliseconds. Values are medians unless marked as max.

## Taking a snapshot

| memory | method | runs | pause | pause, max | pause relative to savevm | total | total, max | total relative to a first snapshot | space added, MB |
|---|---|---|---|---|---|---|---|---|---|
`

const restoreHead = `
## Restoring a snapshot

The guest sends 100 datagrams per second. Times run from the restore command to the first datagram, and to the response to an HTTP request
sent after that.

| memory | method | runs | first datagram | first datagram, max | relative to loadvm | HTTP response | HTTP response, max | relative to loadvm |
|---|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []snapshotSample) string {
	var page, restores strings.Builder
	page.WriteString(head)
	for _, memory := range memorySizes {
		pick := func(method string, value func(snapshotSample) float64) []float64 {
			return samples.SelectValues(all, func(s snapshotSample) bool { return s.Memory == memory && s.Way == method }, value)
		}
		pause, total, restore := func(s snapshotSample) float64 { return s.Pause }, func(s snapshotSample) float64 { return s.Total }, func(s snapshotSample) float64 { return s.Restore }
		for _, method := range []string{byVmctl, byVmctlIncremental, bySavevm, byVirsh, bySave} {
			n := len(pick(method, total))
			if n == 0 {
				continue
			}
			cells := func(value func(snapshotSample) float64) string {
				list := pick(method, value)
				return fmt.Sprintf("%.0f | %.0f", samples.Median(list), samples.Quantile(list, 1))
			}
			ratio := func(value func(snapshotSample) float64, other string) string {
				return fmt.Sprintf("%.2f", samples.Median(pick(method, value))/samples.Median(pick(other, value)))
			}
			row, first := fmt.Sprintf("| %d MiB | %s | %d |", memory, method, n), "-"
			if method == byVmctlIncremental {
				first = ratio(total, byVmctl)
			} else {
				firstDatagram := func(s snapshotSample) float64 { return s.Word }
				fmt.Fprintf(&restores, "%s %s | %s | %s | %s |\n", row, cells(firstDatagram), ratio(firstDatagram, bySavevm), cells(restore), ratio(restore, bySavevm))
			}
			fmt.Fprintf(&page, "%s %s | %s | %s | %s | %.1f |\n", row, cells(pause), ratio(pause, bySavevm), cells(total), first,
				samples.Median(pick(method, func(s snapshotSample) float64 { return float64(s.Bytes) / 1e6 })))
		}
	}
	return page.String() + restoreHead + restores.String()
}
