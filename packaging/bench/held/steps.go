package main

import (
	"regexp"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// steps lists the steps of a checkpoint in order, under the names that the owner's agent logs.
var steps = []string{"stop", "memory", "devices", "continue", "pause", "send", "acknowledge"}

var durationFieldPattern = regexp.MustCompile(`(\w+)=([0-9.]+(?:ns|µs|ms|s))\b`)

// stepMedians parses an agent log and returns the median duration of each checkpoint step in
// milliseconds, and the number of checkpoints.
func stepMedians(log string) (medians map[string]float64, checkpoints int) {
	all := map[string][]float64{}
	for line := range strings.Lines(log) {
		if !strings.Contains(line, "msg=checkpoint ") {
			continue
		}
		checkpoints++
		for _, match := range durationFieldPattern.FindAllStringSubmatch(line, -1) {
			if took, err := time.ParseDuration(match[2]); err == nil {
				all[match[1]] = append(all[match[1]], float64(took.Microseconds())/1000)
			}
		}
	}
	medians = map[string]float64{}
	for _, step := range steps {
		if len(all[step]) > 0 {
			medians[step] = samples.Median(all[step])
		}
	}
	return medians, checkpoints
}
