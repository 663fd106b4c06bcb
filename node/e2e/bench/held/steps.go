package main

import (
	"regexp"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
)

// steps lists the steps of a checkpoint in order, under the names that the owner's agent logs.
var steps = []string{"stop", "memory", "devices", "continue", "pause", "send", "acknowledge"}

var logged = regexp.MustCompile(`(\w+)=([0-9.]+(?:ns|µs|ms|s))\b`)

// stepMedians parses an agent log and returns the median duration of each checkpoint step in
// milliseconds, and the number of checkpoints.
func stepsOf(log string) (medians map[string]float64, checkpoints int) {
	all := map[string][]float64{}
	for line := range strings.Lines(log) {
		if !strings.Contains(line, "msg=checkpoint ") {
			continue
		}
		checkpoints++
		for _, word := range logged.FindAllStringSubmatch(line, -1) {
			if took, err := time.ParseDuration(word[2]); err == nil {
				all[word[1]] = append(all[word[1]], float64(took.Microseconds())/1000)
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
