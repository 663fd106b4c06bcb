package main

import (
	"fmt"
	"math"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// bufferingSample is one client's measurement of a guest. Times are in milliseconds.
type bufferingSample struct {
	guestConfig
	Time        time.Time          `json:"time"`
	Level       string             `json:"level"`
	LinkLimit   int                `json:"link_limit,omitempty"` // Mbit/s
	Median      float64            `json:"median"`               // request latency
	P99         float64            `json:"p99"`
	Rate        float64            `json:"rate"` // requests per second of manyClients
	Bulk        float64            `json:"bulk"` // download from the guest, MB/s
	In          float64            `json:"in"`   // upload to the guest, MB/s
	CPU         float64            `json:"cpu"`  // agent CPU use, as a fraction of a core
	Link        float64            `json:"link"` // traffic sent by the host, MB/s
	Checkpoints float64            `json:"checkpoints"`
	Steps       map[string]float64 `json:"steps"` // median duration of each checkpoint step
	IdlePause   float64            `json:"idle_pause"`
	Cut         string             `json:"cut,omitempty"` // the host that lost power, in the measurement of Silence
	Silence     float64            `json:"silence,omitempty"`
	Beside      string             `json:"beside,omitempty"` // what the fourth guest was doing, in the measurement with four guests
}

const head = `# Fault tolerance: output buffering

One client sends sequential requests over one TCP connection, eight clients do the same, and one downloads and uploads 4 MB. With ` + "`ft`" + `
each packet from the guest is buffered until the peer has a checkpoint that contains it. The levels alternate on one guest, which is created
with ` + "`ft`" + ` and default settings, and runs Debian's kernel and guest agent. Command: ` + "`make bench-ft`" + `. Everything runs on one machine
with two CPUs. Hosts are namespaces, and the guest is emulated (TCG). The 4 GiB guest has 3.4 GiB in use. Values are medians.

| vmctl | guest | link | protection | latency, ms | added, ms | p99, ms | 8 clients, requests/s | of unprotected | download, MB/s | upload, MB/s | agent CPU, of a core | link traffic, MB/s |
|---|---|---|---|---|---|---|---|---|---|---|---|---|
`

const stepsHead = `
## Where the time goes

The steps of a checkpoint with ` + "`ft`" + ` and one client, in ms, as ` + "`vmctl node run --verbose`" + ` logs them. Memory and device state are captured
concurrently. The pause covers all steps up to *continue*, during which today's vmctl already sends.

`

const silenceHead = `
## Silence at a power cut

One client sends sequential requests to a 4 GiB guest while a host loses power. The silence is the longest wait for a reply. Today's guest
has ` + "`--fast-failover`" + `.

| vmctl | power cut of the | cuts | silence, median, ms | max, ms |
|---|---|---|---|---|
`

const fourGuestsHead = `
## Four guests

All four guests have ` + "`ft`" + ` and run on one host. Three guests each serve one client, while the fourth generates one CPU's worth of load. In the last row all
four guests serve a client and have 1.5 GiB in use.

| fourth guest | samples | latency, ms | fastest and slowest guest, ms | p99, ms |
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
	fmt.Fprintf(&times, "| vmctl | guest | link | pause when idle | checkpoints/s | %s |\n|---|---|---|---|---|%s\n", strings.Join(steps, " | "), strings.Repeat("---|", len(steps)))
	for _, k := range guestConfigs {
		for _, link := range k.links() {
			reportGuest(&page, &times, all, k, link)
		}
	}
	page.WriteString(stepsHead + times.String() + silenceHead)
	for _, version := range []string{release, today} {
		for _, cut := range []string{cutOwner, cutStandby} {
			silences := samples.SelectValues(all, func(s bufferingSample) bool { return s.Version == version && s.Cut == cut }, func(s bufferingSample) float64 { return s.Silence })
			if len(silences) > 0 {
				fmt.Fprintf(&page, "| %s | %s | %d | %.0f | %.0f |\n", version, cut, len(silences), samples.Median(silences), samples.Quantile(silences, 1))
			}
		}
	}
	page.WriteString(fourGuestsHead)
	for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy, allQuiet} {
		pick := func(value func(bufferingSample) float64) []float64 {
			return samples.SelectValues(all, func(s bufferingSample) bool { return s.Beside == state }, value)
		}
		if medians := pick(latencyOf); len(medians) > 0 {
			fmt.Fprintf(&page, "| %s | %d | %.1f | %.1f to %.1f | %.1f |\n", state, len(medians), samples.Median(medians), samples.Quantile(medians, 0), samples.Quantile(medians, 1),
				samples.Median(pick(func(s bufferingSample) float64 { return s.P99 })))
		}
	}
	return page.String() + publishedResults
}

func latencyOf(s bufferingSample) float64 { return s.Median }
func rateOf(s bufferingSample) float64    { return s.Rate }

// reportGuest adds the rows of one guest on one link to both tables.
func reportGuest(page, times *strings.Builder, all []bufferingSample, k guestConfig, link int) {
	medianAt := func(level string, value func(bufferingSample) float64) float64 {
		return samples.Median(samples.SelectValues(all, func(s bufferingSample) bool {
			return s.guestConfig == k && s.LinkLimit == link && s.Level == level && s.Cut == ""
		}, value))
	}
	row := fmt.Sprintf("| %s | %d vCPU, %d MiB, dirties %d MB/s | %s |", k.Version, k.CPUs, k.RAM, k.Load, samples.LinkName(link))
	for _, level := range levels {
		median := func(value func(bufferingSample) float64) float64 { return medianAt(level, value) }
		if math.IsNaN(median(latencyOf)) {
			continue
		}
		fmt.Fprintf(page, "%s %s | %.1f | %.1f | %.1f | %.0f | %.2f | %.1f | %.1f | %.0f %% | %.1f |\n", row, level,
			median(latencyOf), median(latencyOf)-medianAt("none", latencyOf), median(func(s bufferingSample) float64 { return s.P99 }), median(rateOf), median(rateOf)/medianAt("none", rateOf),
			median(func(s bufferingSample) float64 { return s.Bulk }), median(func(s bufferingSample) float64 { return s.In }),
			100*median(func(s bufferingSample) float64 { return s.CPU }), median(func(s bufferingSample) float64 { return s.Link }))
		if level != "ft" {
			continue
		}
		fmt.Fprintf(times, "%s %.1f | %.0f |", row, median(func(s bufferingSample) float64 { return s.IdlePause }), median(func(s bufferingSample) float64 { return s.Checkpoints }))
		for _, step := range steps {
			fmt.Fprintf(times, " %.1f |", median(func(s bufferingSample) float64 { return s.Steps[step] }))
		}
		times.WriteString("\n")
	}
}
