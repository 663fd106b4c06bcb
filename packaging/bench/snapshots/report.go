package snapshots

import (
	"fmt"
	"time"

	"vmctl/packaging/bench/testbed"
)

// sample is the measurement of one snapshot and its restore. Times are in milliseconds.
type sample struct {
	Time          time.Time `json:"time"`
	Way           string    `json:"way"`
	Memory        int       `json:"memory"`  // guest RAM, MiB
	Total         float64   `json:"total"`   // duration of the snapshot command
	Pause         float64   `json:"pause"`   // guest downtime
	Bytes         int64     `json:"bytes"`   // disk space added
	FirstDatagram float64   `json:"word"`    // from the restore command to the first datagram; 0 if not restored
	Restore       float64   `json:"restore"` // from the restore command to the first HTTP response
}

// Snapshot methods, as stored in sample.Way.
const (
	byVmctl            = "vmctl"
	byVmctlIncremental = "vmctl, 5 % changed since"
	bySavevm           = "QEMU's savevm and loadvm"
	byVirsh            = "virsh snapshot-create-as and snapshot-revert"
	bySave             = "virsh save and restore"
)

var head = testbed.Intro("Snapshots", "bench-snapshot",
	`A running Linux guest with one vCPU is saved with its memory, half of which holds data, and then restored. Rounds alternate between
`+"`vmctl snapshot`"+`, QEMU itself and libvirt. "virsh save" does not save disks, and the guest stays stopped until it is restored.
"5 % changed" means that the guest has rewritten 5 % of its memory in scattered runs of 256 KiB, as programs and the page cache do. Scattered
single pages would add more data, because each one stores the surrounding 64 KiB.
Times are in milliseconds. Values are medians unless marked as max.`) + "\n## Taking a snapshot\n" +
	testbed.Header("memory | method | runs | pause | pause, max | pause relative to savevm",
		"total | total, max | total relative to a first snapshot | space added, MB")

var restoreHead = `
## Restoring a snapshot

The guest sends 100 datagrams per second. Times run from the restore command to the first datagram, and to the response to an HTTP request
sent after that.
` + testbed.Header("memory | method | runs | first datagram | first datagram, max | relative to loadvm",
	"HTTP response | HTTP response, max | relative to loadvm")

func report(all testbed.List[sample]) string {
	page, restores := head, restoreHead
	for _, memory := range memorySizes {
		of := func(method string) testbed.List[sample] {
			return all.Where(func(s sample) bool { return s.Memory == memory && s.Way == method })
		}
		for _, method := range []string{byVmctl, byVmctlIncremental, bySavevm, byVirsh, bySave} {
			l := of(method)
			if len(l) == 0 {
				continue
			}
			compared := func(value func(sample) float64) string {
				return fmt.Sprintf("%.0f | %.0f | %.2f", l.Median(value), l.Max(value), l.Median(value)/of(bySavevm).Median(value))
			}
			total := func(s sample) float64 { return s.Total }
			row, ofFirst := fmt.Sprintf("| %d MiB | %s | %d |", memory, method, len(l)), "-"
			if method == byVmctlIncremental {
				ofFirst = fmt.Sprintf("%.2f", l.Median(total)/of(byVmctl).Median(total))
			} else {
				restores += fmt.Sprintf("%s %s | %s |\n", row,
					compared(func(s sample) float64 { return s.FirstDatagram }), compared(func(s sample) float64 { return s.Restore }))
			}
			page += fmt.Sprintf("%s %s | %.0f | %.0f | %s | %.1f |\n", row, compared(func(s sample) float64 { return s.Pause }),
				l.Median(total), l.Max(total), ofFirst, l.Median(func(s sample) float64 { return float64(s.Bytes) / 1e6 }))
		}
	}
	return page + restores
}
