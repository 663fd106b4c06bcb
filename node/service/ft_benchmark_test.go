package service

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

func TestRecommendLevel(t *testing.T) {
	quick := api.OutputBufferingStats{MedianMS: 20, P99MS: 40}
	for want, trial := range map[string]api.OutputBufferingMeasurement{
		"ft: its replies are delayed by 20 ms": {Latency: quick},
		"resume: it sent nothing":              {},
		"resume: it sends more":                {Latency: quick, DroppedBytes: 1},
	} {
		if level, reason := recommendLevel(trial, 25*time.Millisecond); !strings.HasPrefix(level+": "+reason, want) {
			t.Errorf("%s: %s, want %s", level, reason, want)
		}
	}
}
