package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
)

// bufferingSample is one client's measurement of a guest. Times are in milliseconds.
type bufferingSample struct {
	guestConfig
	Time        time.Time          `json:"time"`
	Level       string             `json:"level"`
	Latency     string             `json:"latency"`
	Slowdown    string             `json:"slowdown,omitempty"`
	Median      float64            `json:"median"` // request latency
	P99         float64            `json:"p99"`
	Rate        float64            `json:"rate"` // requests per second
	Bulk        float64            `json:"bulk"` // download from the guest, MB/s
	In          float64            `json:"in"`   // upload to the guest, MB/s
	CPU         float64            `json:"cpu"`  // agent CPU use, as a fraction of a core
	Link        float64            `json:"link"` // traffic sent by the host, MB/s
	Checkpoints float64            `json:"checkpoints"`
	Steps       map[string]float64 `json:"steps"`            // median duration of each checkpoint step
	Beside      string             `json:"beside,omitempty"` // what the fourth guest was doing, in the measurement with four guests
}

const head = `# Fault tolerance: output buffering

One client sends sequential requests to a guest over one TCP connection, then downloads 4 MB and uploads 4 MB. With ` + "`ft`" + ` each
packet from the guest is buffered until the peer has a checkpoint that contains it. All settings alternate on one guest. Command:
` + "`make bench-ft`" + `. Everything runs on one machine with two CPUs. Hosts are namespaces, and the guest is emulated (TCG). The 4 GiB guest has
3.4 GiB in use. "75 %" means ` + "`--max-slowdown 75`" + `. Values are medians.

| vCPUs | RAM | dirty rate | protection, latency setting | runs | latency, ms | latency, p99, ms | requests/s | download, MB/s | upload, MB/s | agent CPU, of a core | link traffic, MB/s |
|---|---|---|---|---|---|---|---|---|---|---|---|
`

const stepsHead = `
## Where the time goes

The steps of a checkpoint with ` + "`ft`" + `, in ms, as ` + "`vmctl node run --verbose`" + ` logs them. Memory and device state are captured concurrently. The pause
covers all steps up to *continue*.

`

const fourGuestsHead = `
## Four guests

All four guests have ` + "`ft`" + ` and run on one host. Three guests each serve one client, while the fourth generates one CPU's worth of load. In the last row all
four guests serve a client and have 1.5 GiB in use.

| latency setting | fourth guest | samples | latency, ms | latency, p99, ms |
|---|---|---|---|---|
`

const publishedResults = `
## Published figures of other systems

These figures come from other hardware, and none is for emulated guests.

| system | buffers | published behaviour |
|---|---|---|
| [Remus](https://www.usenix.org/legacy/event/nsdi08/tech/full_papers/cully/cully_html/index.html) (Xen) | all output until the secondary has the next checkpoint | up to 40 checkpoints per second, which adds 25 ms plus the transfer time |
| [COLO](https://documents.pub/document/colo-coarse-grained-lock-stepping-virtual-machines-for-sm2283paperssocc13pdf.html) (Xen, QEMU) | only packets in which two running copies differ | takes a checkpoint when the copies diverge; needs twice the CPU time |
| [vSphere FT](https://docs.vmware.com/en/VMware-vSphere/8.0/vsphere-availability/GUID-6F893381-BD0B-4825-B4CD-414854A9D9D9.html) | all output until the secondary has the next checkpoint | "on the order of milliseconds" on a link of 10 Gbit/s; in [normal operation](https://knowledge.broadcom.com/external/article/406486/increased-network-latency-in-vmware-ft-v.html) less than 1 to about 100 ms |
`

// report renders the samples as a Markdown page.
func report(all []bufferingSample) string {
	var page, times strings.Builder
	page.WriteString(head)
	fmt.Fprintf(&times, "| vCPUs | RAM | dirty rate | protection, latency setting | checkpoints/s | %s |\n|---|---|---|---|---|%s\n", strings.Join(steps, " | "), strings.Repeat("---|", len(steps)))
	for _, k := range guestConfigs {
		for _, w := range protections {
			pick := func(value func(bufferingSample) float64) []float64 {
				return samples.SelectValues(all, func(s bufferingSample) bool {
					return s.Beside == "" && s.guestConfig == k && w == protection{s.Level, s.Latency, s.Slowdown}
				}, value)
			}
			median := func(value func(bufferingSample) float64) float64 { return samples.Median(pick(value)) }
			n := len(pick(func(s bufferingSample) float64 { return s.Median }))
			if n == 0 {
				continue
			}
			row := fmt.Sprintf("| %d | %d MiB | %d MB/s | %v |", k.CPUs, k.RAM, k.Load, w)
			fmt.Fprintf(&page, "%s %d | %.1f | %.1f | %.0f | %.1f | %.1f | %.0f %% | %.1f |\n", row, n,
				median(func(s bufferingSample) float64 { return s.Median }), median(func(s bufferingSample) float64 { return s.P99 }), median(func(s bufferingSample) float64 { return s.Rate }),
				median(func(s bufferingSample) float64 { return s.Bulk }), median(func(s bufferingSample) float64 { return s.In }),
				100*median(func(s bufferingSample) float64 { return s.CPU }), median(func(s bufferingSample) float64 { return s.Link }))
			if w.Level != "ft" {
				continue
			}
			fmt.Fprintf(&times, "%s %.0f |", row, median(func(s bufferingSample) float64 { return s.Checkpoints }))
			for _, step := range steps {
				fmt.Fprintf(&times, " %.1f |", median(func(s bufferingSample) float64 { return s.Steps[step] }))
			}
			times.WriteString("\n")
		}
	}
	page.WriteString(stepsHead + times.String() + fourGuestsHead)
	for _, latency := range latencies {
		for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy, allQuiet} {
			pick := func(value func(bufferingSample) float64) []float64 {
				return samples.SelectValues(all, func(s bufferingSample) bool { return s.Beside == state && s.Latency == latency }, value)
			}
			if medians := pick(func(s bufferingSample) float64 { return s.Median }); len(medians) > 0 {
				fmt.Fprintf(&page, "| %s | %s | %d | %.1f | %.1f |\n", latency, state, len(medians), samples.Median(medians), samples.Median(pick(func(s bufferingSample) float64 { return s.P99 })))
			}
		}
	}
	return page.String() + publishedResults
}
