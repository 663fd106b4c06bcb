package main

import "time"

// Values of Sample.Of: the measured configurations.
const (
	vmctl            = "vmctl"
	vmctlShortLease  = "vmctl, lease 0.5 s"
	pacemakerDefault = "pacemaker"
	pacemakerTuned   = "pacemaker tuned"
)

// failoverSample is the result of one power cut. Times are in seconds since just before the cut
// killed the host's first process.
type failoverSample struct {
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

// secondsSince returns the time from cut to t in seconds, as stored in a failoverSample.
func secondsSince(cut, t time.Time) float64 { return seconds(t.Sub(cut)) }

// seconds converts d to seconds, truncated to milliseconds.
func seconds(d time.Duration) float64 { return float64(d.Milliseconds()) / 1000 }
