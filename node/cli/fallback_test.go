package cli

import (
	"testing"
	"time"

	"vmctl/node/api"
)

func TestFallbackText(t *testing.T) {
	at, age := api.Time{Time: time.Date(2026, 3, 4, 5, 6, 7, 0, time.Local)}, 90.0
	for want, f := range map[string]api.ReplicaFallbackState{
		"its disks as they were when they were last complete, from 2026-03-04 05:06:07, " + formatSeconds(age) + " ago (uses 3.0 MiB of disk space)": {To: api.FallbackDisks, Time: &at, AgeSeconds: &age, Bytes: 3 << 20},
		"its last checkpoint, from 2026-03-04 05:06:07, " + formatSeconds(age) + " ago":                                                              {To: api.FallbackCheckpoint, Time: &at, AgeSeconds: &age},
		"disks that mix old and new data, because no older state is kept until the resync is complete":                                               {To: api.FallbackNothing},
		"its disks as they were when they were last complete, without up to a second of the last writes":                                             {To: api.FallbackDisks, Unflushed: true},
		"something newer": {To: "something newer"},
	} {
		if got := fallbackText(f); got != want {
			t.Errorf("%+v: %q, want %q", f, got, want)
		}
	}
}
