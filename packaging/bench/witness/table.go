package main

import (
	"fmt"
	"time"
)

// ethernetHeaderSize is the link-layer header that the loopback counts for each packet. It is
// subtracted to obtain TCP/IP bytes.
const ethernetHeaderSize = 14

func (f result) bytesPerPairPerSecond() float64 {
	bytes := f.after.bytes - f.before.bytes - ethernetHeaderSize*(f.after.packets-f.before.packets)
	return float64(bytes) / f.span.Seconds() / float64(f.pairs)
}

// tableHeader names the columns of row.
const tableHeader = "| pairs | resident, MB | peak resident, MB | anonymous, MB | file-backed, MB | CPU, % of a core " +
	"| bytes/s per pair | packets/s per pair | heartbeats/s per pair " +
	"| median latency, ms | p99 latency, ms | max latency, ms | heartbeats sent | heartbeats unanswered |\n" +
	"|---|---|---|---|---|---|---|---|---|---|---|---|---|---|\n"

func (f result) row() string {
	perSecond := 1 / f.span.Seconds() / float64(f.pairs)
	return fmt.Sprintf("| %d | %.1f | %.1f | %.1f | %.1f | %.2f | %.0f | %.1f | %.1f | %.2f | %.2f | %.1f | %d | %d |\n",
		f.pairs, mb(f.after.rss), mb(f.after.peakRSS), mb(f.after.anon), mb(f.after.file),
		100*float64(f.after.cpu-f.before.cpu)/float64(f.span), f.bytesPerPairPerSecond(),
		float64(f.after.packets-f.before.packets)*perSecond, float64(f.sent)*perSecond,
		ms(percentile(f.latencies, 0.5)), ms(percentile(f.latencies, 0.99)), ms(percentile(f.latencies, 1)), f.sent, f.sent-len(f.latencies))
}

// String returns the table row with its header, for printing to a terminal.
func (f result) String() string {
	return tableHeader + f.row()
}

func mb(bytes int64) float64 { return float64(bytes) / 1e6 }

func ms(d time.Duration) float64 { return float64(d) / 1e6 }

func heading() string {
	return fmt.Sprintf(`# Witness

One witness process serves N pairs. Each pair has two nodes and %d guests, and each node has its own identity and a real lease link. The first
%d pairs run real lease cores; the others send steady-state heartbeats at the same rate. The measurement lasts %s and starts once every link
has been up for %s. Command: `+"`make bench-witness`"+`.

`, *guests, *cores, *window, settleTime) + tableHeader
}

const notes = `
*Resident* is VmRSS from /proc/PID/status at the end of the measurement, and includes anonymous (RssAnon) and file-backed (RssFile) pages.
*Peak resident* is VmHWM, which is reset when the measurement starts. Bytes are counted in both directions on the loopback of a private network
namespace, minus 14 bytes of link header per packet. They include TCP/IP headers, TLS, payload and TCP acknowledgements. Latency is measured
in the load generator, from the core's Send to the delivery of the acknowledgement. The load generator and the witness share this machine.
A negative number of unanswered heartbeats means that the measurement saw more replies than heartbeats.
`
