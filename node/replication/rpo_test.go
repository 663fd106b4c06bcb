package replication

import (
	"strings"
	"testing"
	"time"
)

func TestRPOWatch(t *testing.T) {
	const limit = 5 * time.Second
	good, bad := time.Second, 6*time.Second
	for _, test := range []struct {
		name string
		rpo  []time.Duration // one sample per second
		want string          // per sample: + raised, - clear
	}{
		{"always good", []time.Duration{good, limit, good}, "---"},
		{"one bad moment", []time.Duration{good, bad, bad, good, bad, bad, bad, good}, "--------"},
		{"bad for the settling time", []time.Duration{bad, bad, bad, bad, bad}, "---++"},
		{"good again", []time.Duration{bad, bad, bad, bad, good, good, bad, good, good, good, good}, "---+++++++-"},
	} {
		var w rpoWatch
		got, now := "", time.Unix(1000, 0)
		for _, rpo := range test.rpo {
			sign := "-"
			if w.step(now, rpo, limit) {
				sign = "+"
			}
			got, now = got+sign, now.Add(time.Second)
		}
		if got != test.want {
			t.Errorf("%s: %s, want %s", test.name, got, test.want)
		}
	}
}

// TestRPOTextNamesWorstAge checks that a raised alarm does not cite a checkpoint age that is within
// the limit.
func TestRPOTextNamesWorstAge(t *testing.T) {
	const limit = 2500 * time.Millisecond
	var w rpoWatch
	now, on := time.Unix(1000, 0), false
	for _, rpo := range []time.Duration{time.Second, 3 * time.Second, 4100 * time.Millisecond, 3 * time.Second, 3 * time.Second, 1300 * time.Millisecond} {
		now = now.Add(time.Second)
		on = w.step(now, rpo, limit)
	}
	if text := w.text("web", "node b", limit); !on || !strings.Contains(text, "up to 4.1s old, and more than 2.5s") {
		t.Errorf("alarm %t: %s", on, text)
	}
}
