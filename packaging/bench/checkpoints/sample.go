package main

import "time"

// checkpointSample is one stored measurement. The field Of identifies the part of the benchmark
// that produced the sample, and thereby which other fields are set.
type checkpointSample struct {
	Run  string    `json:"run"`
	Time time.Time `json:"time"`
	Of   string    `json:"of"`

	Memory int     `json:"memory,omitempty"` // guest RAM, MiB
	Used   int     `json:"used,omitempty"`   // guest RAM that holds data, MiB
	Rate   int     `json:"rate,omitempty"`   // dirty rate, MB/s
	Pause  float64 `json:"pause,omitempty"`  // downtime, ms
	Bytes  int64   `json:"bytes,omitempty"`  // checkpoint bytes sent, savevm state size, or agent RssAnon

	Guest    string  `json:"guest,omitempty"`    // guest name (part "many")
	Taken    int     `json:"taken,omitempty"`    // number of checkpoints
	Interval float64 `json:"interval,omitempty"` // median checkpoint interval, s
	Longest  float64 `json:"longest,omitempty"`  // longest interval, s; in part "sizes", longest pause, ms
	Missed   int     `json:"missed"`             // number of missed checkpoints
	Busy     bool    `json:"busy,omitempty"`     // the guests ran a workload (part "many")
	// Processors is the average number of busy CPUs: for the whole machine in part "many", and for
	// the owner's agent in part "sizes".
	Processors float64 `json:"processors,omitempty"`
}

// Values of Sample.Of.
const (
	ofOurs   = "ours"
	ofSavevm = "savevm"
	ofMany   = "many"
)
