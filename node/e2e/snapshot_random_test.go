package e2e

import (
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// waitForRecordAfter waits for a UDP status record from the guest that arrives after the given
// time, and returns it.
func (b *testbed) waitForRecordAfter(at time.Time) (status lab.GuestStatus) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		var lastSeen time.Time
		if status, _, lastSeen = b.recorder.LastGuestStatus(); !lastSeen.After(at) {
			return api.Errorf(api.Failed, "the guest says nothing since %v", at)
		}
		return nil
	}))
	return status
}
