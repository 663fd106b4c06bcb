package main

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/packaging/bench/samples"
)

// contestants lists the measured configurations in report order.
var contestants = []string{vmctl, vmctlShortLease, pacemakerTuned, pacemakerDefault}

// report renders the samples as a Markdown page. pacemakerVersions lists the Pacemaker packages
// that were measured, and is empty if only vmctl was measured.
func report(all []failoverSample, pacemakerVersions string) string {
	var page strings.Builder
	page.WriteString(head)
	if pacemakerVersions != "" {
		fmt.Fprintf(&page, pacemakerHead, pacemakerVersions)
	}
	page.WriteString("\n| configuration | power cuts | downtime, median | downtime, p99 | downtime, max | median relative to vmctl | until an HTTP response, median | until the guest's own datagram, median | lost work, median | lost work, max |\n" +
		"|---|---|---|---|---|---|---|---|---|---|\n")
	base := median(samplesOf(all, vmctl), answer)
	for _, contestant := range contestants {
		list := samplesOf(all, contestant)
		if len(list) == 0 {
			continue
		}
		all := values(list, answer)
		lost := "all | all"
		if contestant == vmctl || contestant == vmctlShortLease {
			work := values(list, func(s failoverSample) float64 { return s.Lost })
			lost = fmt.Sprintf("%.2f | %.2f", quantile(work, 0.5), quantile(work, 1))
		}
		fmt.Fprintf(&page, "| %s | %d | %.2f | %.2f | %.2f | %.1fx | %.2f | %.2f | %s |\n", contestant, len(list), quantile(all, 0.5), quantile(all, 0.99), quantile(all, 1),
			quantile(all, 0.5)/base, median(list, func(s failoverSample) float64 { return s.HTTP }), median(list, func(s failoverSample) float64 { return s.Record }), lost)
	}
	runs := map[string]bool{}
	for _, s := range all {
		runs[s.Run] = true
	}
	fmt.Fprintf(&page, "\nTimes are in seconds, from %d power cuts in %d run(s). p99 is the nearest rank, which is the maximum for fewer than 100 samples.\n"+
		"Other load on the machine slows every configuration down; the rows for vCPU wait time below show by how much.\n", len(all), len(runs))
	page.WriteString(phaseTable(all))
	return page.String()
}

const head = `# Failover

This page shows a guest's downtime when its host loses power. Downtime lasts from just before the first process is killed until
an external client receives a UDP reply (it probes every 20 ms). Command: ` + "`make bench-failover`" + `.
Everything runs on one machine. Hosts are namespaces, and guests are emulated (TCG) with one vCPU. vmctl's guest has 4 GiB, of which
3.4 GiB hold data. *Lost work* is the run time that the failover rolled back.

*vmctl*: rounds alternate between the default lease of 2 s and a lease of 0.5 s (` + "`vmctl ha timing 0.5s`" + `). The cluster has a witness, the guest has protection resume,
and the power is cut at a random point between two checkpoints. The guest **resumes** with its memory, which a token in its RAM proves. It never ran
on both hosts at once.
`

const pacemakerHead = `
*pacemaker*: two containers run systemd, corosync (two_node) and VirtualDomain from Debian's packages (%s).
The guest has the same kernel, initramfs and devices as vmctl's, but only 128 MB of memory. Its disk is in a shared directory.
The guest **cold boots** and loses its memory. The benchmark's fence agent contacts a power switch over the network, which confirms "off"
immediately; a real BMC takes seconds. The default row uses Debian's settings (token 3 s), the tuned row token 1 s and consensus 1.2 s.
In both, libvirtd stays running and fencing has no delay.
vmctl and Pacemaker alternate, and each idle cluster stays up while the other is measured.
`

// phase is one stage of a failover, delimited by two of a sample's times.
type phase struct {
	name     string
	from, to func(failoverSample) float64
}

func zero(failoverSample) float64      { return 0 }
func decided(s failoverSample) float64 { return s.Decided }
func running(s failoverSample) float64 { return s.Running }
func fencing(s failoverSample) float64 { return s.Fencing }
func fenced(s failoverSample) float64  { return s.Fenced }
func answer(s failoverSample) float64  { return s.Answer }

var phasesByContestant = map[string][]phase{
	vmctl:            vmctlPhases("2.405 s since the last renewal, which was up to 0.2 s before the cut"),
	vmctlShortLease:  vmctlPhases("0.902 s since the last renewal, which was up to 0.1 s before the cut"),
	pacemakerDefault: pacemakerPhases,
	pacemakerTuned:   pacemakerPhases,
}

func vmctlPhases(window string) []phase {
	return []phase{
		{"wait for the lease to expire (" + window + "); the witness votes", zero, decided},
		{"roll the replica back, start QEMU, load the state, acquire the lease, resume", decided, running},
		{"the guest warms up (TCG retranslates all its code) and replies", running, answer},
	}
}

var pacemakerPhases = []phase{
	{"detect the lost member and decide to fence it", zero, fencing},
	{"power off confirmed", fencing, fenced},
	{"decide to start the guest; libvirt starts QEMU", fenced, running},
	{"the guest boots", running, answer},
}

// vcpuPhases show how much time a machine with more CPUs would have saved.
var vcpuPhases = []phase{
	{"total run time of the new vCPU", zero, func(s failoverSample) float64 { return s.Ran }},
	{"total time the new vCPU was runnable but waited for a host CPU", zero, func(s failoverSample) float64 { return s.Waited }},
}

// phaseTable renders the duration of each failover phase.
func phaseTable(all []failoverSample) string {
	var out strings.Builder
	out.WriteString("\n## Where the time goes\n\n| configuration | phase | median, s | max, s |\n|---|---|---|---|\n")
	for _, contestant := range contestants {
		list := samplesOf(all, contestant)
		if len(list) == 0 {
			continue
		}
		for _, p := range slices.Concat(phasesByContestant[contestant], vcpuPhases) {
			took := values(list, func(s failoverSample) float64 { return p.to(s) - p.from(s) })
			fmt.Fprintf(&out, "| %s | %s | %.3f | %.3f |\n", contestant, p.name, quantile(took, 0.5), quantile(took, 1))
		}
	}
	return out.String()
}

func samplesOf(all []failoverSample, contestant string) (list []failoverSample) {
	for _, s := range all {
		if s.Of == contestant {
			list = append(list, s)
		}
	}
	return list
}

func values(list []failoverSample, get func(failoverSample) float64) (found []float64) {
	for _, s := range list {
		found = append(found, get(s))
	}
	return found
}

func median(list []failoverSample, get func(failoverSample) float64) float64 {
	return quantile(values(list, get), 0.5)
}

var quantile = samples.Quantile
