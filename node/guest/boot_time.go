package guest

import (
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
)

// minResetInterval limits the writes that a guest can cause by rebooting.
const minResetInterval = time.Minute

// noteBoot begins the guest's uptime. It only logs a failure, which must not keep a guest down.
func noteBoot(g *state.Guest) {
	now := time.Now()
	err := g.UpdateRecordInBatch(func(r *records.Guest) { r.BootedAt = now })
	if err != nil {
		g.Log.Warn("cannot store the time of the guest's boot", "error", err)
	}
}
