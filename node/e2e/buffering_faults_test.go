package e2e

import (
	"errors"
	"time"

	"vmctl/node/api"
)

// waitForBuffering waits until output buffering is active and the replica is in sync.
func (b *testbed) waitForBuffering() {
	b.t.Helper()
	_, err := b.A.WaitForGuestState(b.t.Context(), time.Minute, func(v api.VM) error {
		if v.Protection.Output == nil {
			return errors.New("its output is not held")
		}
		return nil
	})
	b.must(err)
	b.waitSynced(b.A)
}
