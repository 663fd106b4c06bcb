package replication

import (
	"fmt"
	"slices"
	"time"

	"vmctl/packaging/bench/testbed"
)

// sample is the result of running one write pattern under one replication method.
type sample struct {
	Run   string    `json:"run"` // start time of the benchmark invocation
	Round int       `json:"round"`
	Time  time.Time `json:"time"`
	Part  string    `json:"part"`
	Arm   string    `json:"arm"`
	Load  string    `json:"load"`
	result
}

// result holds the statistics of one run of a load.
type result struct {
	Ops     int     `json:"ops"`
	Seconds float64 `json:"seconds"` // duration by the host's clock
	Median  float64 `json:"median"`  // latency, microseconds
	P99     float64 `json:"p99"`
	CPU     float64 `json:"cpu,omitempty"` // CPU time per operation in all processes, microseconds
}

// rate returns the operations per second.
func (r result) rate() float64 { return float64(r.Ops) / r.Seconds }

// resultOf computes a result from the operations' latencies and the total duration. It sorts took.
func resultOf(took []time.Duration, total time.Duration) result {
	r := result{Ops: len(took), Seconds: total.Seconds()}
	if len(took) > 0 {
		slices.Sort(took)
		r.Median = float64(took[(len(took)-1)/2].Nanoseconds()) / 1000
		r.P99 = float64(took[(len(took)*99+99)/100-1].Nanoseconds()) / 1000
	}
	return r
}

var head = testbed.Intro("Disk replication", "bench-replication",
	`This page shows the write overhead of disk replication. Its relative cost is highest with disks in memory (tmpfs).
Each round runs every replication method, in rotating order. Values are medians over the rounds,
and ratios compare samples from the same round.`) + `
- *not replicated*: the disk alone.
- *local mirror*: QEMU's write-blocking mirror to a second local file, without a network. This is the cost of a second write.
- *QEMU's mirror*: the same mirror to qemu-storage-daemon (NBD over unencrypted TCP), which has no undo log and cannot roll back to a checkpoint.
- *QEMU's mirror through a proxy*: the same, through a proxy that only forwards bytes. The proxy has no encryption, undo log or timeouts, so it shows
  the cost of an extra process in the data path, which vmctl also has.
- *vmctl*: the mirror to vmctl's replicator, and mutual TLS from there to the peer. The peer keeps the undo log and commits two rollback points per second.

Only vmctl forwards a guest's flush to the secondary's drive. See [replication-notes.md](replication-notes.md) for CPU profiles.
`

const blocksText = `qemu-storage-daemon runs QEMU's block layer with the block graph of a guest's disk (256 MiB). An NBD client on a Unix socket takes the place
of the disk device, and vmctl's primary and secondary run as separate processes. No guest CPU time is included. *CPU time* is
per write, summed over all these processes.
`

const guestText = `vmctl runs in two namespaces connected by a switch. A Linux guest (TCG, 128 MB, one vCPU) writes to its second disk with O_DIRECT and
O_DSYNC, so each operation is a write and a flush. sqlite is Debian's, with a write-ahead log and synchronous=FULL; a transaction inserts one
row and updates a random one of 20,000. *vmctl, restart* replicates only the disks. *vmctl, resume* also takes two checkpoints per second, and
the results include their pauses. Rates are measured by the host's clock, latencies by the guest's.
`

const blocksDriveText = `The images of both hosts are files on the same drive. The NBD client never flushes, so only vmctl's secondary waits for the drive.
`

const guestDriveText = `The images of both hosts are files on the same drive, and the guest flushes after each write.
Release 0.3.0 and QEMU's mirror acknowledge from the secondary's page cache, so that drive stores each write once while the guest waits;
with vmctl it stores both copies.
`

const activityLogText = `The setup is the one at the block layer, with protection restart.
Each round starts with an empty [activity log](../design/resync.md#the-activity-log).
The first load writes the disk's data once, so the next two loads write only to hot extents. The last load is the worst case: each write waits
for a synchronous write to the log.
`

func report(all testbed.List[sample]) string {
	page := head
	for _, p := range parts {
		columns := []string{"load | method | rounds | writes/s | MB/s | latency, median, µs | latency, p99, µs | CPU time, µs"}
		for _, b := range p.baselines {
			columns = append(columns, "time relative to "+b.heading)
		}
		list, rows := all.Where(func(s sample) bool { return s.Part == p.name }), ""
		for _, l := range p.loads {
			for _, arm := range p.arms {
				rows += row(list, l, arm, p.baselines)
			}
		}
		page += testbed.Section("\n## "+p.title+"\n\n"+p.text+testbed.Header(columns...), rows)
	}
	return page
}

// row renders the table row for one write pattern and one replication method (arm).
func row(list testbed.List[sample], l load, arm string, baselines []baseline) string {
	selected := list.Where(func(s sample) bool { return s.Load == l.name && s.Arm == arm })
	if len(selected) == 0 {
		return ""
	}
	rate, megabytes, cpu := selected.Median(sample.rate), "-", "-"
	if l.size > 0 {
		megabytes = fmt.Sprintf("%.1f", rate*float64(l.size)/1e6)
	}
	if known := selected.Where(func(s sample) bool { return s.CPU > 0 }); len(known) > 0 {
		cpu = fmt.Sprintf("%.0f", known.Median(func(s sample) float64 { return s.CPU }))
	}
	text := fmt.Sprintf("| %s | %s | %d | %.0f | %s | %.0f | %.0f | %s |", l.name, arm, len(selected), rate, megabytes,
		selected.Median(func(s sample) float64 { return s.Median }), selected.Median(func(s sample) float64 { return s.P99 }), cpu)
	for _, b := range baselines {
		text += fmt.Sprintf(" %.2f |", slowdown(list, l, arm, b.arm))
	}
	return text + "\n"
}

// slowdown returns the median, over all rounds, of how many times longer a write takes with the
// replication method arm than with the method baseline.
func slowdown(list []sample, l load, arm, baseline string) float64 {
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
	return testbed.Median(ratios)
}
