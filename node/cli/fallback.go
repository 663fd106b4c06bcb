package cli

import (
	"fmt"
	"time"

	"vmctl/node/api"
)

// fallbackText describes the older state from which a guest would start if the user forced a
// failover to its out-of-sync replica with `vmctl ha promote`.
func fallbackText(f api.ReplicaFallbackState) string {
	what := map[string]string{
		api.FallbackCheckpoint: "its last checkpoint",
		api.FallbackDisks:      "its disks as they were when they were last complete",
		api.FallbackNothing:    "disks that mix old and new data, because no older state is kept until the resync is complete",
	}[f.To]
	if what == "" { // a newer node sent a value that this release does not know
		what = f.To
	}
	if f.Time != nil && f.AgeSeconds != nil {
		what += fmt.Sprintf(", from %s, %s ago", f.Time.Local().Format(time.DateTime), formatSeconds(*f.AgeSeconds))
	}
	if f.Unflushed {
		what += ", without up to a second of the last writes"
	}
	if f.Bytes > 0 {
		what += fmt.Sprintf(" (uses %s of disk space)", formatBytes(f.Bytes))
	}
	return what
}
