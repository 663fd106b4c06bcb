package guard

import (
	"slices"
	"testing"
	"time"
)

// BenchmarkFreeze measures how long a busy guest (more threads than the host has cores) keeps
// running after its deadline. Run it with -benchtime=80x.
func BenchmarkFreeze(b *testing.B) {
	guest := startFixture(b, "FAKE_GAP_US=0")
	guest.waitForTicks()
	var late, sent []float64
	for b.Loop() {
		// A deadline can move earlier only from NoLeaseDeadline, so set NoLeaseDeadline first.
		guest.renew(NoLeaseDeadline)
		deadline := deadlineIn(50 * time.Millisecond)
		guest.renew(deadline)
		guest.waitStopped()
		late = append(late, float64(guest.shared.lastTick()-deadline)/1e3)
		sent = append(sent, float64(guest.status().LastFreezeLatencyNS)/1e3)
	}
	slices.Sort(late)
	slices.Sort(sent)
	b.ReportMetric(late[len(late)/2], "µs-last-tick-median")
	b.ReportMetric(late[len(late)-1], "µs-last-tick-max")
	b.ReportMetric(sent[len(sent)/2], "µs-stop-sent-median")
	b.ReportMetric(sent[len(sent)-1], "µs-stop-sent-max")
}

// BenchmarkRenew measures the round trip of one renewal.
func BenchmarkRenew(b *testing.B) {
	guest := startFixture(b)
	for b.Loop() {
		guest.renew(deadlineIn(time.Minute))
	}
}
