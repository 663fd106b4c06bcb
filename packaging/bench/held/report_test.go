package held

import (
	"testing"

	"vmctl/packaging/bench/results/resultstest"
)

func TestReport(t *testing.T) {
	one := guestConfig{1, 0, largeRAM}
	tables := report([]sample{
		{guestConfig: one, Level: "ft", Median: 8, P99: 90, Rate: 20, Bulk: 5, In: 7, CPU: 0.1, Link: 3, Checkpoints: 9,
			IdlePause: 4, Steps: map[string]float64{"stop": 1}},
		{guestConfig: one, Level: "ft", Median: 12, P99: 94, Rate: 22, Bulk: 7, In: 9, CPU: 0.3, Link: 5, Checkpoints: 11,
			IdlePause: 5, Steps: map[string]float64{"stop": 2}},
		{guestConfig: one, Level: "none", Median: 1, Rate: 42},
		{guestConfig: one, Level: "none", LinkLimit: 1000, Median: 2},
		{guestConfig: one, Level: "ft", Cut: cutOwner, Silence: 250},
		{guestConfig: one, Level: "ft", Cut: cutOwner, Silence: 350},
		{Beside: neighbourPaused, Median: 30, P99: 90},
		{Beside: neighbourPaused, Median: 34, P99: 100},
		{Level: "resume", Rules: noRules, Median: 1, Rate: 100, Bulk: 20},
		{Level: "resume", Rules: fiftyRules, Median: 1.1, Rate: 96, Bulk: 19},
	})
	resultstest.Compare(t, tables)
}

func TestStepMedians(t *testing.T) {
	medians, n := stepMedians("level=DEBUG msg=checkpoint guest=5s sequence=7 pause=10.5ms stop=850µs\n" +
		"level=INFO msg=other stop=9s\nmsg=checkpoint pause=12.5ms stop=1ms\n")
	if n != 2 || medians["pause"] != 11.5 || medians["stop"] != 0.925 {
		t.Errorf("%d checkpoints, %v", n, medians)
	}
}
