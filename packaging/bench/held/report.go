package held

import (
	_ "embed"
	"fmt"
	"strings"
	"time"

	"vmctl/packaging/bench/testbed"
)

// sample is one client's measurement of a guest. Times are in milliseconds.
type sample struct {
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

var head = testbed.Intro("Fault tolerance: output buffering", "bench-ft",
	`One client sends sequential requests over one TCP connection, eight clients do the same, and one downloads and uploads 4 MB. With `+"`ft`"+`
each packet from the guest is buffered until the peer has a checkpoint that contains it. The levels alternate on one guest, which is created
with `+"`ft`"+` and default settings, and runs Debian's kernel and guest agent. The 4 GiB guest has 3.4 GiB in use. Values are medians.`)

var levelsHead = testbed.Header("vmctl | guest | link | protection | latency, ms | added, ms | p99, ms | 8 clients, requests/s | of unprotected",
	"download, MB/s | upload, MB/s | agent CPU, of a core | link traffic, MB/s")

var stepsHead = `
## Where the time goes

The steps of a checkpoint with ` + "`ft`" + ` and one client, in ms, as ` + "`vmctl node run --verbose`" + ` logs them.
Memory and device state are captured concurrently. The pause covers all steps up to *continue*, during which today's vmctl already sends.
` + testbed.Header("vmctl | guest | link | pause when idle | checkpoints/s", strings.Join(steps, " | "))

var silenceHead = `
## Silence at a power cut

One client sends sequential requests to a 4 GiB guest while a host loses power. The silence is the longest wait for a reply. Today's guest
has ` + "`--fast-failover`" + `.
` + testbed.Header("vmctl | power cut of the | cuts | silence, median, ms | max, ms")

var fourGuestsHead = `
## Four guests

Four guests run on one host. Three have ` + "`ft`" + ` and serve one client each. The fourth has ` + "`ft`" + ` too, unless its row says otherwise.
Dirtying 50 MB/s takes one CPU. Guests of 4 GiB have 1.5 GiB in use.
` + testbed.Header("fourth guest | samples | latency, ms | fastest and slowest guest, ms | p99, ms")

//go:embed published.md
var publishedFigures string

func latency(s sample) float64 { return s.Median }
func p99(s sample) float64     { return s.P99 }

func report(all testbed.List[sample]) string {
	var levelRows, stepRows, silenceRows, fourGuestRows string
	for _, k := range guestConfigs {
		for _, link := range k.links() {
			guest := fmt.Sprintf("| %s | %d vCPU, %d MiB, dirties %d MB/s | %s |",
				testbed.VersionName(k.Version), k.CPUs, k.RAM, k.Load, testbed.LinkName(link))
			at := func(level string) testbed.List[sample] {
				return all.Where(func(s sample) bool {
					return s.guestConfig == k && s.LinkLimit == link && s.Level == level && s.Cut == ""
				})
			}
			for _, level := range levels {
				levelRows += testbed.Section(guest, levelCells(at(level), at("none")))
			}
			stepRows += testbed.Section(guest, stepCells(at("ft")))
		}
	}
	silence := func(s sample) float64 { return s.Silence }
	for _, version := range []string{release, today} {
		for _, cut := range []string{cutOwner, cutStandby} {
			if l := all.Where(func(s sample) bool { return s.Version == version && s.Cut == cut }); len(l) > 0 {
				silenceRows += fmt.Sprintf("| %s | %s | %d | %.0f | %.0f |\n", testbed.VersionName(version), cut, len(l), l.Median(silence), l.Max(silence))
			}
		}
	}
	for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy, allQuiet} {
		if l := all.Where(func(s sample) bool { return s.Beside == state }); len(l) > 0 {
			fourGuestRows += fmt.Sprintf("| %s | %d | %.1f | %.1f to %.1f | %.1f |\n",
				state, len(l), l.Median(latency), l.Quantile(0, latency), l.Max(latency), l.Median(p99))
		}
	}
	return head + testbed.Section(levelsHead, levelRows) + testbed.Section(stepsHead, stepRows) +
		testbed.Section(silenceHead, silenceRows) + testbed.Section(fourGuestsHead, fourGuestRows) + "\n" + publishedFigures
}

// levelCells compares the samples of one level with those of the unprotected guest.
func levelCells(l, unprotected testbed.List[sample]) string {
	if len(l) == 0 {
		return ""
	}
	rate := func(s sample) float64 { return s.Rate }
	return fmt.Sprintf(" %s | %.1f | %.1f | %.1f | %.0f | %.2f | %.1f | %.1f | %.0f %% | %.1f |\n", l[0].Level,
		l.Median(latency), l.Median(latency)-unprotected.Median(latency), l.Median(p99), l.Median(rate), l.Median(rate)/unprotected.Median(rate),
		l.Median(func(s sample) float64 { return s.Bulk }), l.Median(func(s sample) float64 { return s.In }),
		100*l.Median(func(s sample) float64 { return s.CPU }), l.Median(func(s sample) float64 { return s.Link }))
}

func stepCells(l testbed.List[sample]) string {
	if len(l) == 0 {
		return ""
	}
	cells := fmt.Sprintf(" %.1f | %.0f |", l.Median(func(s sample) float64 { return s.IdlePause }), l.Median(func(s sample) float64 { return s.Checkpoints }))
	for _, step := range steps {
		cells += fmt.Sprintf(" %.1f |", l.Median(func(s sample) float64 { return s.Steps[step] }))
	}
	return cells + "\n"
}
