package e2e

import (
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// waitForRecordAfter waits for a record from the guest that arrives after the given time, and
// returns it.
func (b *bench) heardSince(at time.Time) (proof lab.Proof) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		var heard time.Time
		if proof, _, heard = b.recorder.Last(); !heard.After(at) {
			return api.Errorf(api.Failed, "the guest says nothing since %v", at)
		}
		return nil
	}))
	return proof
}
