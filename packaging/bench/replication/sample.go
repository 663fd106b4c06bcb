package main

import (
	"slices"
	"time"
)

// writeSample is the result of running one write pattern under one replication method.
type writeSample struct {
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
