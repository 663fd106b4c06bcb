package guests

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/state/statetest"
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

// A guest that has migrated away has no checkpoints here, although it is protected.
func TestInterruptedMeasurementSaysWhy(t *testing.T) {
	g := &guest.Guest{Guest: statetest.NewGuest(t, "").Guest}
	_, err := measureOverhead(t.Context(), g, time.Minute, func(time.Duration) {})
	if err == nil || !strings.Contains(err.Error(), "migrated") || strings.Contains(err.Error(), "not protected") {
		t.Errorf("the measurement ends with: %v", err)
	}
}
