package e2e

import (
	"fmt"
	"time"

	"vmctl/packaging/lab"
)

// waitForProgress waits until the guest has done one second of work since the given status, without
// a reboot.
func (b *testbed) waitForProgress(from lab.GuestStatus) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < from.Counter+lab.WorkloadStepsPerSecond || now.Token != from.Token {
			return fmt.Errorf("the guest stands still: counter %d, then %d", from.Counter, now.Counter)
		}
		return nil
	}))
}
