package main

import (
	"strings"
	"testing"
)

func TestReport(t *testing.T) {
	one := guestConfig{1, 2, smallRAM}
	page := report([]bufferingSample{
		{guestConfig: one, Level: "ft", Latency: "50ms", Median: 48, P99: 90, Rate: 20, Bulk: 5, In: 7, CPU: 0.1, Link: 3, Checkpoints: 9, Steps: map[string]float64{"stop": 1}},
		{guestConfig: one, Level: "ft", Latency: "50ms", Median: 52, P99: 94, Rate: 22, Bulk: 7, In: 9, CPU: 0.3, Link: 5, Checkpoints: 11, Steps: map[string]float64{"stop": 2}},
		{guestConfig: guestConfig{2, 0, smallRAM}, Level: "none", Median: 1},
	})
	for _, row := range []string{"| 1 | 128 MiB | 2 MB/s | ft 50ms | 2 | 50.0 | 92.0 | 21 | 6.0 | 8.0 | 20 % | 4.0 |", "| 2 | 128 MiB | 0 MB/s | none | 1 | 1.0 |", "| 1 | 128 MiB | 2 MB/s | ft 50ms | 10 | 1.5 |"} {
		if !strings.Contains(page, row) {
			t.Errorf("no row %q in\n%s", row, page)
		}
	}
}

func TestStepMedians(t *testing.T) {
	medians, n := stepMedians("level=DEBUG msg=checkpoint guest=5s sequence=7 pause=10.5ms stop=850µs\nlevel=INFO msg=other stop=9s\nmsg=checkpoint pause=12.5ms stop=1ms\n")
	if n != 2 || medians["pause"] != 11.5 || medians["stop"] != 0.925 {
		t.Errorf("%d checkpoints, %v", n, medians)
	}
}
