package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// takeoverSample is the result of one power cut. Times are in milliseconds.
type takeoverSample struct {
	Run     string    `json:"run"` // start time of the benchmark invocation
	Round   int       `json:"round"`
	Time    time.Time `json:"time"`
	Standby bool      `json:"standby"`
	Lease   float64   `json:"lease"`   // from the power cut until lease expiry and the witness's vote
	Running float64   `json:"running"` // from the end of Lease until the guest resumed
	Output  float64   `json:"output"`  // from the end of Lease until the guest's first datagram
}

const head = `# Failover after lease expiry

This page shows the time from lease expiry (the peer has the witness's vote and is the owner) to the guest's first datagram from the peer.
The guest resumes in a pre-started QEMU (*standby: true*, the default) or in a QEMU started on demand (*standby: false*). Nothing else
differs, and the two settings alternate on one guest. Command: ` + "`make bench-takeover`" + `. Everything runs on one
machine with two CPUs. Hosts are namespaces. The Linux guest (TCG, 128 MB, one vCPU) sends %d datagrams per second. Times are in milliseconds.

| QEMU on the peer | failovers | until first output, median | until first output, p90 | until first output, max | until resumed, median | until resumed, max | from resume to output, median |
|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []takeoverSample) string {
	var page strings.Builder
	fmt.Fprintf(&page, head, datagramRate)
	for _, standby := range []bool{true, false} {
		pick := func(value func(takeoverSample) float64) []float64 {
			return samples.SelectValues(all, func(s takeoverSample) bool { return s.Standby == standby }, value)
		}
		output, running := pick(func(s takeoverSample) float64 { return s.Output }), pick(func(s takeoverSample) float64 { return s.Running })
		if len(output) == 0 {
			continue
		}
		fmt.Fprintf(&page, "| %s | %d | %.0f | %.0f | %.0f | %.0f | %.0f | %.0f |\n", map[bool]string{true: "standby QEMU", false: "QEMU started on demand"}[standby],
			len(output), samples.Median(output), samples.Quantile(output, 0.9), samples.Quantile(output, 1),
			samples.Median(running), samples.Quantile(running, 1), samples.Median(pick(func(s takeoverSample) float64 { return s.Output - s.Running })))
	}
	fmt.Fprintf(&page, "\nFrom the power cut to lease expiry, over both settings: median %.0f, longest %.0f.\n",
		samples.Median(samples.SelectValues(all, func(takeoverSample) bool { return true }, leaseOf)), samples.Quantile(samples.SelectValues(all, func(takeoverSample) bool { return true }, leaseOf), 1))
	return page.String()
}

func leaseOf(s takeoverSample) float64 { return s.Lease }
