package failover

import (
	"fmt"
	"slices"
	"time"

	"vmctl/packaging/bench/testbed"
)

// Values of sample.Of: the measured configurations.
const (
	vmctl            = "vmctl"
	vmctlShortLease  = "vmctl, lease 0.5 s"
	pacemakerDefault = "pacemaker"
	pacemakerTuned   = "pacemaker tuned"
)

// sample is the result of one power cut. Times are in seconds since just before the cut
// killed the host's first process.
type sample struct {
	Run   string    `json:"run"` // start time of the benchmark invocation
	Round int       `json:"round"`
	Time  time.Time `json:"time"`
	Of    string    `json:"of"`
	From  string    `json:"from"` // the host that lost power
	To    string    `json:"to"`

	Answer float64 `json:"answer"` // first UDP reply to an external client
	HTTP   float64 `json:"http"`   // first HTTP response, requested after Answer
	Record float64 `json:"record"` // first unsolicited datagram from the guest
	Lost   float64 `json:"lost"`   // seconds of in-memory work that the guest lost

	Ran    float64 `json:"ran"`    // vCPU run time on the new host until the reply
	Waited float64 `json:"waited"` // vCPU run-queue wait in the same period

	Decided float64 `json:"decided,omitempty"` // vmctl: the peer became owner and began loading
	Running float64 `json:"running,omitempty"` // vmctl: guest resumed; Pacemaker: QEMU started
	Fencing float64 `json:"fencing,omitempty"` // Pacemaker: the survivor requested fencing
	Fenced  float64 `json:"fenced,omitempty"`  // Pacemaker: fencing was confirmed
}

// secondsUntil returns the time from the power cut to t.
func (s sample) secondsUntil(t time.Time) float64 { return seconds(t.Sub(s.Time)) }

// seconds converts d to seconds, truncated to milliseconds.
func seconds(d time.Duration) float64 { return float64(d.Milliseconds()) / 1000 }

func samplesOf(all testbed.List[sample], configuration string) testbed.List[sample] {
	return all.Where(func(s sample) bool { return s.Of == configuration })
}

var head = testbed.Intro("Failover", "bench-failover",
	`This page shows a guest's downtime when its host loses power. Downtime lasts from just before the first process is killed until
an external client receives a UDP reply (it probes every 20 ms). Guests have one vCPU. vmctl's guest has 4 GiB, of which
3.4 GiB hold data. *Lost work* is the run time that the failover rolled back.`) + `
*vmctl*: rounds alternate between the default lease of 2 s and a lease of 0.5 s (` + "`vmctl ha timing 0.5s`" + `). The cluster has a witness,
the guest has protection resume, and the power is cut at a random point between two checkpoints. The guest **resumes** with its memory,
which a token in its RAM proves. It never ran on both hosts at once.
`

const pacemakerHead = `
*pacemaker*: two containers run systemd, corosync (two_node) and VirtualDomain from Debian's packages (%s).
The guest has the same kernel, initramfs and devices as vmctl's, but only 128 MB of memory. Its disk is in a shared directory.
The guest **cold boots** and loses its memory. The benchmark's fence agent contacts a power switch over the network, which confirms "off"
immediately; a real BMC takes seconds. The default row uses Debian's settings (token 3 s), the tuned row token 1 s and consensus 1.2 s.
In both, libvirtd stays running and fencing has no delay.
vmctl and Pacemaker alternate, and each idle cluster stays up while the other is measured.
`

// report renders the samples. pacemakerVersions lists the Pacemaker packages that were measured, and
// is empty if only vmctl was measured.
func report(all testbed.List[sample], pacemakerVersions string) string {
	page := head
	if pacemakerVersions != "" {
		page += fmt.Sprintf(pacemakerHead, pacemakerVersions)
	}
	page += testbed.Header("configuration | power cuts | downtime, median | downtime, p99 | downtime, max | median relative to vmctl",
		"until an HTTP response, median | until the guest's own datagram, median | lost work, median | lost work, max")
	phaseTable := "\n## Where the time goes\n" + testbed.Header("configuration | phase | median, s | max, s")
	answer := func(s sample) float64 { return s.Answer }
	work := func(s sample) float64 { return s.Lost }
	runs := map[string]bool{}
	for _, s := range all {
		runs[s.Run] = true
	}
	for _, c := range configurations {
		l := samplesOf(all, c.name)
		if len(l) == 0 {
			continue
		}
		lost := "all | all"
		if c.name == vmctl || c.name == vmctlShortLease {
			lost = fmt.Sprintf("%.2f | %.2f", l.Median(work), l.Max(work))
		}
		page += fmt.Sprintf("| %s | %d | %.2f | %.2f | %.2f | %.1fx | %.2f | %.2f | %s |\n", c.name, len(l),
			l.Median(answer), l.Quantile(0.99, answer), l.Max(answer), l.Median(answer)/samplesOf(all, vmctl).Median(answer),
			l.Median(func(s sample) float64 { return s.HTTP }), l.Median(func(s sample) float64 { return s.Record }), lost)
		for _, p := range slices.Concat(c.phases, vcpuPhases) {
			phaseTable += fmt.Sprintf("| %s | %s | %.3f | %.3f |\n", c.name, p.name, l.Median(p.took), l.Max(p.took))
		}
	}
	return page + fmt.Sprintf(`
Times are in seconds, from %d power cuts in %d run(s). p99 is the nearest rank, which is the maximum for fewer than 100 samples.
Other load on the machine slows every configuration down; the rows for vCPU wait time below show by how much.
`, len(all), len(runs)) + phaseTable
}

// phase is one stage of a failover.
type phase struct {
	name string
	took func(sample) float64
}

// configurations lists what is measured, in report order.
var configurations = []struct {
	name   string
	phases []phase
}{
	{vmctl, vmctlPhases("2.405 s since the last renewal, which was up to 0.2 s before the cut")},
	{vmctlShortLease, vmctlPhases("0.902 s since the last renewal, which was up to 0.1 s before the cut")},
	{pacemakerTuned, pacemakerPhases},
	{pacemakerDefault, pacemakerPhases},
}

func vmctlPhases(window string) []phase {
	return []phase{
		{"wait for the lease to expire (" + window + "); the witness votes", func(s sample) float64 { return s.Decided }},
		{"roll the replica back, start QEMU, load the state, acquire the lease, resume", func(s sample) float64 { return s.Running - s.Decided }},
		{"the guest warms up (TCG retranslates all its code) and replies", func(s sample) float64 { return s.Answer - s.Running }},
	}
}

var pacemakerPhases = []phase{
	{"detect the lost member and decide to fence it", func(s sample) float64 { return s.Fencing }},
	{"power off confirmed", func(s sample) float64 { return s.Fenced - s.Fencing }},
	{"decide to start the guest; libvirt starts QEMU", func(s sample) float64 { return s.Running - s.Fenced }},
	{"the guest boots", func(s sample) float64 { return s.Answer - s.Running }},
}

// vcpuPhases show how much time a machine with more CPUs would have saved.
var vcpuPhases = []phase{
	{"total run time of the new vCPU", func(s sample) float64 { return s.Ran }},
	{"total time the new vCPU was runnable but waited for a host CPU", func(s sample) float64 { return s.Waited }},
}
